# docker build -f broker/packaging/Dockerfile -t leveret .
# docker run -d --name leveret -p 5672:5672 -p 15672:15672 -v leveret:/var/lib/leveret leveret
#
# With `rabbitmq-server` as its command it takes the place of RabbitMQ's image: configuration in /etc/rabbitmq, data in /var/lib/rabbitmq.
FROM rust:1.95-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked -p leveret

FROM debian:bookworm-slim
# The name and number that RabbitMQ's image has: files and volumes that are made for it belong to them.
RUN groupadd --system --gid 999 rabbitmq \
    && useradd --system --uid 999 --gid rabbitmq --home-dir /var/lib/rabbitmq --shell /bin/bash rabbitmq \
    && install -d -m 750 -o rabbitmq -g rabbitmq /var/lib/leveret /etc/leveret \
    && install -d -m 755 -o rabbitmq -g rabbitmq /var/lib/rabbitmq /var/log/rabbitmq /etc/rabbitmq /etc/rabbitmq/conf.d
COPY --from=build /source/target/release/leveret /usr/bin/leveret
COPY broker/packaging/leveret.conf /etc/leveret/leveret.conf
# As in RabbitMQ's image: what is reached from outside is said by the ports that are published, and guest may come through them.
RUN printf '%s = %s\n' management.tcp.ip 0.0.0.0 prometheus.tcp.ip 0.0.0.0 loopback_users.guest false >>/etc/leveret/leveret.conf \
    && printf '%s = %s\n' loopback_users.guest false >/etc/rabbitmq/conf.d/10-defaults.conf \
    && echo '[rabbitmq_management, rabbitmq_prometheus].' >/etc/rabbitmq/enabled_plugins
RUN for name in rabbitmq-server rabbitmqctl rabbitmq-diagnostics rabbitmq-queues rabbitmq-upgrade rabbitmq-plugins rabbitmq-streams; do \
        ln -s /usr/bin/leveret "/usr/sbin/$name"; \
    done
USER rabbitmq
VOLUME /var/lib/leveret /var/lib/rabbitmq
EXPOSE 5672 15672 15692 25672
HEALTHCHECK --interval=10s --start-period=60s CMD ["/usr/sbin/rabbitmq-diagnostics", "check_running"]
CMD ["leveret", "server", "--config", "/etc/leveret/leveret.conf", "--data-dir", "/var/lib/leveret"]
