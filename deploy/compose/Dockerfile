# Rucio's images with nsync in them. Build them from the root of the checkout, with --target server
# or --target node. RELEASE is that of your Rucio. If you have images of your own, name them.
ARG RELEASE=41.5.1
ARG SERVER_IMAGE=rucio/rucio-server:release-${RELEASE}
ARG DAEMONS_IMAGE=rucio/rucio-daemons:release-${RELEASE}

FROM ${SERVER_IMAGE} AS server
COPY pyproject.toml README.md LICENSE deploy/compose/install.sh deploy/compose/server.cfg /nsync/
COPY src /nsync/src
RUN sh /nsync/install.sh
# These are the image's defaults, so the configuration of a site overrides them.
RUN python3 /usr/local/rucio/tools/merge_rucio_configs.py \
    --source /tmp/rucio.config.default.cfg /nsync/server.cfg --destination /tmp/rucio.config.default.cfg
# Apache and Rucio must both know that %2F is a slash within a name.
ENV RUCIO_HTTPD_ENCODED_SLASHES_NO_DECODE=True
# Rucio's image caches responses in /tmp. The cleaner needs a directory that holds nothing else.
COPY deploy/compose/with-cache-cleaner.sh /nsync/
RUN install -d -o apache -g apache /var/cache/rucio-httpd && command -v htcacheclean && command -v setpriv
RUN sed -i "s|^CacheRoot .*|CacheRoot /var/cache/rucio-httpd|" /tmp/rucio.conf.j2
RUN grep -q "^CacheRoot /var/cache/rucio-httpd" /tmp/rucio.conf.j2
COPY deploy/compose/with-checkout.sh /nsync/
ENTRYPOINT ["sh", "/nsync/with-cache-cleaner.sh", "/var/cache/rucio-httpd", "/docker-entrypoint.sh"]

FROM ${DAEMONS_IMAGE} AS node
COPY pyproject.toml README.md LICENSE deploy/compose/install.sh /nsync/
COPY src /nsync/src
RUN sh /nsync/install.sh
COPY deploy/compose/with-checkout.sh /nsync/
ENV RUCIO_DAEMON=nsync

# The node's image with what compose.yml needs besides: storage, transfers and the demonstration.
FROM node AS testbed
RUN sh /nsync/install.sh '[testbed]'
