# Run from the repository root: docker build -f kvd/packaging/containers/Dockerfile -t kvd:0.10.0 .
FROM rust:1-slim-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends make
WORKDIR /src
COPY . .
RUN cargo build --locked --profile dist --features kvd/jemalloc -p kvd -p kvctl -p kvtop

FROM debian:bookworm-slim
RUN useradd --system --uid 7400 kvd && install -d -o kvd -m 0700 /data
COPY --from=build /src/target/dist/kvd /src/target/dist/kvctl /src/target/dist/kvtop /usr/local/bin/
USER kvd
ENV KVD_DATA_DIR=/data KVD_LISTEN=0.0.0.0:7400
VOLUME /data
# The Redis port is served only if KVD_REDIS_LISTEN is set.
EXPOSE 7400 6379
ENTRYPOINT ["kvd"]
