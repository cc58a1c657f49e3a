# A minimal image, without a shell or libraries. `cargo xtask image` prepares the build context and builds the image
# reproducibly. To build that context with Docker: docker build --file deploy/Dockerfile target/image
FROM scratch
LABEL org.opencontainers.image.title="weft" \
      org.opencontainers.image.description="Service mesh and event bus in one binary" \
      org.opencontainers.image.licenses="Apache-2.0"
# The binary and the public root certificates.
COPY root/ /
# Directories that the user below can write to if nothing is mounted there. The root file system can be read-only.
COPY --chown=65532:65532 own/ /var/lib/weft/
COPY --chown=65532:65532 own/ /etc/weft/
COPY --chown=65532:65532 own/ /tmp/
ENV PATH=/usr/bin
USER 65532:65532
VOLUME /var/lib/weft
EXPOSE 7400/tcp 7401/tcp 7401/udp 7403/tcp
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/bin/weft"]
CMD ["start"]
