FROM debian:13-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl genisoimage qemu-system-x86 qemu-utils \
    && rm -rf /var/lib/apt/lists/* \
    && install -d -o nobody -g nogroup /disk
COPY run-guest /usr/local/bin/
USER nobody:nogroup
CMD ["bash", "/usr/local/bin/run-guest"]
