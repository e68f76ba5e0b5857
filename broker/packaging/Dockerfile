# A replacement for RabbitMQ's image: the same variables, /etc/rabbitmq and /var/lib/rabbitmq. See docs/start/containers.md.
#
# docker build -f broker/packaging/Dockerfile -t leveret .
# docker run -d --name leveret --hostname leveret -p 5672:5672 -p 15672:15672 -v leveret:/var/lib/rabbitmq leveret
FROM rust:1.100-bookworm AS build
WORKDIR /source
COPY . .
# The commit that `leveret --version` shows: --build-arg LEVERET_COMMIT=$(git rev-parse --short HEAD)
ARG LEVERET_COMMIT
RUN cargo build --profile packaged --locked -p leveret -p leveret-bench && broker/packaging/write-notices LICENSE-THIRD-PARTY

FROM debian:bookworm-slim
# rabbitmqadmin needs Python, and the probes of Bitnami's chart need curl. Outgoing TLS connections without a CA file trust the system's certificates.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates curl python3 && rm -rf /var/lib/apt/lists/*
# The user has the name and the id that it has in RabbitMQ's image, so that existing volumes belong to it.
RUN groupadd --system --gid 999 rabbitmq \
    && useradd --system --uid 999 --gid rabbitmq --home-dir /var/lib/rabbitmq --shell /bin/bash rabbitmq \
    && install -d -m 750 -o rabbitmq -g rabbitmq /var/lib/leveret \
    && install -d -m 1777 -o rabbitmq -g rabbitmq /var/lib/rabbitmq /var/log/rabbitmq \
    && install -d /etc/leveret /usr/share/leveret /opt/bitnami/rabbitmq/plugins
COPY --from=build /source/target/packaged/leveret /source/target/packaged/leveret-bench /usr/bin/
COPY --from=build /source/LICENSE /source/LICENSE-THIRD-PARTY /usr/share/doc/leveret/
COPY broker/operate/management/page/cli/rabbitmqadmin /usr/local/bin/rabbitmqadmin
COPY broker/packaging/image/ /
COPY broker/packaging/leveret-alerts.yml /usr/share/doc/leveret/
COPY broker/packaging/leveret.conf /etc/leveret/leveret.conf
# The entry point compares /etc/leveret/leveret.conf with its copy to learn whether the user replaced it.
RUN printf '%s = %s\n' management.tcp.ip 0.0.0.0 prometheus.tcp.ip 0.0.0.0 leveret.remote_default_user true >>/etc/leveret/leveret.conf \
    && cp /etc/leveret/leveret.conf /usr/share/leveret/leveret.conf \
    && chown -R rabbitmq:rabbitmq /etc/leveret /etc/rabbitmq \
    && for name in rabbitmq-server rabbitmqctl rabbitmq-diagnostics rabbitmq-queues rabbitmq-upgrade rabbitmq-plugins rabbitmq-streams; do \
        ln -s /usr/bin/leveret "/usr/sbin/$name"; \
    done
ENV HOME=/var/lib/rabbitmq
VOLUME /var/lib/leveret /var/lib/rabbitmq
EXPOSE 5551 5552 5671 5672 15671 15672 15691 15692 25672
HEALTHCHECK --interval=10s --start-period=60s CMD ["/usr/sbin/rabbitmq-diagnostics", "check_readiness"]
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["start-node"]
