# The image of stela-sql; see docs/operate/containers.md. The build context has the `stela-sql` binary and the file
# THIRD-PARTY-LICENSES.
ARG BASE=debian:12-slim
FROM $BASE

# The CA certificates are needed for --tls-ca=system. useradd is avoided because it would record the build date.
RUN set -e; \
    if [ ! -e /etc/ssl/certs/ca-certificates.crt ]; then \
        apt-get update; \
        apt-get install --yes --no-install-recommends ca-certificates; \
        rm -rf /var/lib/apt/lists/*; \
    fi; \
    echo 'stela-sql:x:10001:10001:Stela:/nonexistent:/usr/sbin/nologin' >>/etc/passwd; \
    echo 'stela-sql:x:10001:' >>/etc/group
COPY stela-sql /usr/local/bin/
COPY THIRD-PARTY-LICENSES /usr/share/doc/stela-sql/
# Fail the build if the binary needs another CPU architecture or a newer C library.
RUN stela-sql --version

LABEL org.opencontainers.image.title="Stela SQL" \
      org.opencontainers.image.description="A read-only SQL server for Stela" \
      org.opencontainers.image.licenses="Apache-2.0"
USER 10001:10001
# A published port cannot reach the container's loopback address.
ENV STELA_SQL_LISTEN=0.0.0.0:5432
EXPOSE 5432
ENTRYPOINT ["stela-sql"]
