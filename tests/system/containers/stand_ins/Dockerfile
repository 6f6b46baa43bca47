# Stand-ins for the images of PostgreSQL and Rucio. They keep the part of each contract that deploy/
# relies on: paths, users, variables and what becomes process 1. They cannot notice a change in the
# real images.
ARG BASE

FROM ${BASE} AS postgres
COPY postgres.sh /docker-entrypoint.sh
STOPSIGNAL SIGINT
ENTRYPOINT ["/docker-entrypoint.sh"]

FROM ${BASE} AS rucio
WORKDIR /tmp
RUN mkdir -p /opt/rucio/etc /var/log/rucio
COPY defaults.cfg /tmp/rucio.config.default.cfg
COPY configure.sh /configure.sh

FROM rucio AS init
COPY init.sh /docker-entrypoint.sh
CMD ["/docker-entrypoint.sh"]

FROM rucio AS daemons
COPY daemon.sh /start-daemon.sh
VOLUME /opt/rucio/etc
ENTRYPOINT ["/start-daemon.sh"]

FROM rucio AS server
RUN useradd --system apache
COPY apache.conf /tmp/rucio.conf.j2
COPY server.sh /docker-entrypoint.sh
VOLUME /opt/rucio/etc
ENTRYPOINT ["/docker-entrypoint.sh"]
