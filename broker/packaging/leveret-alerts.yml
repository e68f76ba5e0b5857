# Leveret's alerts. Name this file under `rule_files` in prometheus.yml, and scrape /metrics of every node.
#
# The label `rabbitmq_node` of an alert names its node, or `vhost` and `queue` name its queue. The scrape job may
# have any name, but only in a job named `leveret` does a node count as down before it has ever answered.
groups:
  - name: leveret
    rules:
      # The name of each scraped node. A node that is down keeps its last name, or else has its address.
      - record: leveret:node
        expr: |
          group by (job, instance, rabbitmq_node) (
            rabbitmq_identity_info and on (job, instance) rabbitmq_build_info{product_name="Leveret"}
          )
          or on (job, instance) (leveret:node and on (job, instance) up)
          or on (job, instance) label_replace(group by (job, instance) (up{job="leveret"}), "rabbitmq_node", "$1", "instance", "(.*)")

      - alert: LeveretNotScraped
        expr: absent(leveret:node)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus knows no Leveret node, so no other alert can fire.
          description: Add each node's metrics port, 15692 or 15691 with TLS, to a scrape job named leveret.

      # Service discovery drops the target of a deleted pod. Its peers still report it.
      - alert: LeveretNodeDown
        expr: |
          leveret:node unless on (job, instance) up == 1
          or (group by (job, rabbitmq_node) (leveret_doctor_findings{kind="node_down"}) unless on (job, rabbitmq_node) leveret:node)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.rabbitmq_node }} does not answer.
          description: Start it, or read in its log what it waits for. Stop no other node meanwhile.

      - alert: LeveretNodeRestarting
        expr: leveret:node and on (job, instance) changes(rabbitmq_process_start_time_seconds[30m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.rabbitmq_node }} keeps restarting.
          description: Its log, or that of its supervisor, has the reason.

      - alert: LeveretNoMajority
        expr: leveret:node and on (job, instance) (leveret_alarms_minority > 0 or leveret_queues_without_majority > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.rabbitmq_node }} reaches too few replicas, so some or all queues are unavailable.
          description: Run `leveret doctor` on it to see which nodes are missing.

      - alert: LeveretMemoryAlarm
        expr: leveret:node and on (job, instance) rabbitmq_alarms_memory_used_watermark > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.rabbitmq_node }} is low on memory, and takes no new messages.
          description: Run `leveret ctl memory_breakdown` on it to see what uses the memory.

      - alert: LeveretDiskAlarm
        expr: leveret:node and on (job, instance) rabbitmq_alarms_free_disk_space_watermark > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.rabbitmq_node }} is low on disk space, and takes no new messages.
          description: Free space on its disk. `leveret doctor` names the largest queue.

      - alert: LeveretLoginsFailing
        expr: |
          (increase(rabbitmq_auth_attempts_failed_total[3m]) > 0 unless increase(rabbitmq_auth_attempts_succeeded_total[3m]) > 0)
          * on (job, instance) group_left (rabbitmq_node) leveret:node
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Every {{ $labels.protocol }} login at node {{ $labels.rabbitmq_node }} fails.
          description: Run `leveret doctor` to see the users, their hosts and the reason.

      # ACME clients and cert-manager commonly renew 30 days ahead. In the last 7 days, the finding is serious too.
      - alert: LeveretCertificateExpires
        expr: |
          (leveret_certificate_expiry_timestamp_seconds - time() < 28 * 86400)
          * on (job, instance) group_left (rabbitmq_node) leveret:node
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.file }} of node {{ $labels.rabbitmq_node }} expires in {{ $value | humanizeDuration }}.'
          description: Replace the file and its key. The node reloads them.

      # The age is absent until the first good backup.
      - alert: LeveretBackupOld
        expr: |
          leveret:node and on (job, instance)
          (leveret_backup_interval_seconds unless leveret_backup_age_seconds < 1.5 * leveret_backup_interval_seconds)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.rabbitmq_node }} has no recent backup.
          description: Search its log for "the scheduled backup failed".

      # Parked dead letters are not among the watched queues. A client that polls is no consumer, but gets deliveries.
      - alert: LeveretQueueWithoutConsumer
        expr: |
          max by (job, vhost, queue) (
            leveret_watched_queue_messages_ready > 0 and leveret_watched_queue_consumers == 0
            unless increase(leveret_watched_queue_deliveries_total[2m]) > 0
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Queue {{ printf "%q" $labels.queue }} in vhost {{ printf "%q" $labels.vhost }} has messages and no consumer.
          description: Start its consumers, or read in their log why they have ended.

      # The series without a queue is the sum of those that have no series of their own.
      - alert: LeveretQueueMessagesStuck
        expr: max by (job, vhost, queue) (leveret_queue_messages_stuck{queue!=""} > 0)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Queue {{ printf "%q" $labels.queue }} in vhost {{ printf "%q" $labels.vhost }} has messages that cannot enter their targets.
          description: Run `leveret doctor` for the cause and the remedy.

      # The age of a message that stays grows by 1 s each second. The two alerts above name a cause of that.
      # If your consumers hold messages for long on purpose, add `and leveret_watched_queue_messages_ready > 0` after 0.1.
      - alert: LeveretQueueAgeing
        expr: |
          max by (job, vhost, queue) (
            leveret_watched_queue_oldest_message_age_seconds and deriv(leveret_watched_queue_oldest_message_age_seconds[3m]) > 0.1
          )
          unless on (job, vhost, queue) ALERTS{alertname=~"LeveretQueueWithoutConsumer|LeveretQueueMessagesStuck"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The oldest message of queue {{ printf "%q" $labels.queue }} in vhost {{ printf "%q" $labels.vhost }} keeps ageing.
          description: It is {{ $value | humanizeDuration }} old. Run `leveret doctor` to see whether its consumers hang or are too few.

      # The first four kinds have the alerts above. A consumer with long tasks looks stuck for a while.
      - alert: LeveretSeriousFinding
        expr: |
          max by (job, rabbitmq_node, kind) (
            leveret_doctor_findings{severity="serious", kind!~"node_down|no_majority|publishers_blocked|replicas_paused|consumer_stuck"}
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.rabbitmq_node }} or its cluster has the serious problem {{ $labels.kind }}.
          description: Run `leveret doctor` for the evidence and the remedy.

      # Many healthy applications publish unroutable messages, let messages expire, or hold some for hours.
      # The alerts about queues cover `no_consumer` and `dead_letters_stuck`.
      - alert: LeveretLastingWarning
        expr: |
          max by (job, rabbitmq_node, kind) (
            leveret_doctor_findings{severity="warning", kind!~"node_down|certificate|unroutable|messages_discarded|consumer_stuck|no_consumer|dead_letters_stuck"}
            or leveret_doctor_findings{severity="serious", kind="consumer_stuck"}
          )
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.rabbitmq_node }} or its cluster has the problem {{ $labels.kind }}.
          description: Run `leveret doctor` for the evidence and the remedy.
