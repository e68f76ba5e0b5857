# Moves each job from `bunny.jobs` to `bunny.done`, with Bunny's automatic recovery. The arguments are the nodes' ports.
require "bunny"

connection = Bunny.new(
  addresses: ARGV.map { |port| "127.0.0.1:#{port}" },
  hosts_shuffle_strategy: proc { |addresses| addresses },
  heartbeat: 5,
  network_recovery_interval: 1
)
channel = connection.start.create_channel
channel.confirm_select
channel.prefetch(5)
channel.queue("bunny.jobs", passive: true).subscribe(manual_ack: true) do |delivery, _properties, body|
  channel.default_exchange.publish(body, routing_key: "bunny.done", persistent: true)
  channel.wait_for_confirms ? channel.ack(delivery.delivery_tag) : channel.nack(delivery.delivery_tag, false, true)
end
sleep
