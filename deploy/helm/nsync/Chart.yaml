apiVersion: v2
name: nsync
description: The nsync node of one Rucio instance, beside the charts rucio-server and rucio-daemons
version: 0.10.0-dev0
appVersion: 0.10.0.dev0
