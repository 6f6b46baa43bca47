# What all stand-ins share. Only this file downloads anything: later builds install from /wheels.
ARG DEBIAN
FROM ${DEBIAN}
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8
RUN printf '#!/bin/sh\nexit 101\n' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d \
    && mkdir -p /etc/postgresql-common && echo 'create_main_cluster = false' > /etc/postgresql-common/createcluster.conf \
    && apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends --option DPkg::Options::=--force-unsafe-io \
        apache2-bin apache2-utils libapache2-mod-wsgi-py3 curl libmagic1 memcached postgresql python3-pip \
    && apt-get clean

ARG PIP_INDEX_URL
COPY . /source
RUN python3 -m pip wheel --no-cache-dir --cert /source/authorities.pem --wheel-dir /wheels hatchling \
    && PIP_CERT=/source/authorities.pem python3 -m pip wheel --no-cache-dir --wheel-dir /wheels \
        --constraint /source/constraints.txt '/source[testbed]' \
    && rm -r /source /wheels/rucio_nsync-*
RUN printf '[global]\nno-index = true\nfind-links = /wheels\nbreak-system-packages = true\n' > /etc/pip.conf \
    && python3 -m pip install --no-cache-dir 'rucio[postgresql]'
