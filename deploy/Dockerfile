# Container image for a node. Build it from the repository root:
#
#   docker build --file deploy/Dockerfile --tag flotilla .
#
# The image contains the three binaries and no shell. Data is stored in /data, owned by user 65532.
# Backups, restores and migrations need the public CAs and /tmp; /backup is for a backup volume.
FROM golang:1.27 AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
RUN make build && mkdir -p /image/data /image/backup && mkdir -m 1777 /image/tmp
RUN scripts/notices >THIRD-PARTY-NOTICES

FROM scratch
COPY --from=build /src/bin/ /usr/bin/
COPY --from=build /src/LICENSE /src/THIRD-PARTY-NOTICES /usr/share/licenses/flotilla/
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY --from=build /usr/share/doc/ca-certificates/copyright /usr/share/licenses/ca-certificates/
COPY --from=build --chown=65532:65532 /image/ /
USER 65532:65532
ENV FLOTILLA_DATA=/data FLOTILLA_LISTEN=:7001
VOLUME /data
EXPOSE 7001/tcp 7001/udp 7241/tcp 2379/tcp
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/bin/flotilla-node"]
CMD ["start"]
