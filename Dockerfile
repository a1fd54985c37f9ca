# One static binary on an empty image. Build: docker build --build-arg BLOCKRAFT_COMMIT="$(git rev-parse HEAD)" -t blockraft .
FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
# For --version: .git is not among the files that are copied.
ARG BLOCKRAFT_COMMIT
# A target is named so that the flag does not reach build scripts and procedural macros.
RUN target="$(rustc -vV | sed -n 's/^host: //p')" \
    && RUSTFLAGS="-C target-feature=+crt-static" cargo build --release --locked --target "$target" \
    && mkdir -p /rootfs/data /rootfs/genesis /rootfs/tmp \
    && cp "target/$target/release/blockraft" /rootfs/blockraft \
    && cp "target/$target/release/blockraft-bench" /blockraft-bench \
    && cp genesis/*.json /rootfs/genesis/

# Sends transactions: `docker compose --profile load up`.
FROM scratch AS load
COPY --from=build /blockraft-bench /blockraft-bench
USER 65532:65532
ENTRYPOINT ["/blockraft-bench"]

# A member of a cluster. etc/image.sh builds this stage around a program that is there already.
FROM scratch AS node
COPY --from=build --chown=65532:65532 /rootfs/ /
USER 65532:65532
ENV BLOCKRAFT_DATADIR=/data
VOLUME /data
# 8545: JSON-RPC, WebSocket, probes and metrics. 8645: the other members.
EXPOSE 8545 8645
STOPSIGNAL SIGTERM
# There is no shell here: the binary asks its own node, and fails while that is not ready.
HEALTHCHECK --interval=2s --timeout=5s --start-period=30s --retries=5 CMD ["/blockraft", "status", "--ready", "--rpc", "http://127.0.0.1:8545"]
ENTRYPOINT ["/blockraft"]
CMD ["node"]
