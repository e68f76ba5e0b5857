{{- $name := include "leveret.name" . }}
{{- $timeout := int .Values.stopTimeoutSeconds }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name }}-nodes
  # A node is not ready without a majority, so the pods must start together. Updates still go one by one.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "leveret.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "leveret.labels" . | nindent 8 }}
      annotations:
        # Without the size: a restart of the remaining pods while the cluster shrinks would cost its majority.
        checksum/config: {{ .Values.config | toString | sha256sum | quote }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add $timeout 180 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- if .Values.affinity }}
      affinity: {{ toJson .Values.affinity }}
      {{- else }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "leveret.selector" . | nindent 20 }}
      {{- end }}
      containers:
        - name: leveret
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [rabbitmq-server]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: RABBITMQ_NODENAME
              value: rabbit@$(POD_NAME).{{ $name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
            {{- range $variable, $key := dict "DEFAULT_USER" "username" "DEFAULT_PASS" "password" "ERLANG_COOKIE" "cookie" }}
            - name: RABBITMQ_{{ $variable }}
              valueFrom: {secretKeyRef: {name: {{ include "leveret.secretName" $ }}, key: {{ $key }}}}
            {{- end }}
          ports:
            - {name: amqp, containerPort: 5672}
            - {name: management, containerPort: 15672}
            - {name: metrics, containerPort: 15692}
            - {name: cluster, containerPort: 25672}
          # `check_liveness` passes while the node is busy, recovers, has no majority or waits for its disk.
          startupProbe:
            exec: {command: [rabbitmq-diagnostics, -q, check_liveness]}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 900
            terminationGracePeriodSeconds: 1
          livenessProbe:
            exec: {command: [rabbitmq-diagnostics, -q, check_liveness]}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: {{ int (.Values.livenessFailures | default 3) }}
            # A hung process answers neither the stop hook nor SIGTERM.
            terminationGracePeriodSeconds: 1
          readinessProbe:
            exec: {command: [rabbitmq-diagnostics, -q, check_readiness]}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 2
          # The kubelet stops the node when this hook ends, even if it fails.
          lifecycle:
            preStop:
              exec:
                command:
                  - /bin/sh
                  - -c
                  # An image before 0.6.0 lacks prepare_stop, and exits with 64. Its check never passes in a
                  # cluster of two, and may not pass while all pods stop, so it waits 15 minutes at most.
                  - >-
                    rabbitmq-upgrade prepare_stop --timeout {{ $timeout }} ||
                    { [ $? -eq 64 ] &&
                    ! rabbitmq-upgrade await_online_quorum_plus_one --timeout 1 2>&1 | grep -q 'too few nodes' &&
                    rabbitmq-upgrade await_online_quorum_plus_one --timeout {{ min $timeout 900 }} && rabbitmq-upgrade drain; }
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/rabbitmq}
            - {name: config, mountPath: /etc/rabbitmq, readOnly: true}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size }}}
