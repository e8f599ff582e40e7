{{- $name := include "leveret.name" . }}
{{- $secret := .Values.auth.existingSecret | default $name | quote }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # Start the pods in parallel: the first start needs all nodes, and later starts need a majority.
  podManagementPolicy: Parallel
  updateStrategy: { type: RollingUpdate }
  selector:
    matchLabels: {{- include "leveret.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "leveret.labels" . | nindent 8 }}
      {{- $annotations := dict "prometheus.io/scrape" "true" "prometheus.io/port" "15692" }}
      {{- $_ := set $annotations "checksum/config" (include "leveret.config" . | sha256sum) }}
      annotations: {{- mergeOverwrite $annotations .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      # After the pre-stop wait, the node needs time to shut down.
      terminationGracePeriodSeconds: {{ add .Values.preStopWaitSeconds 90 }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        {{- with .Values.user }}
        runAsUser: {{ int . }}
        runAsGroup: {{ int . }}
        fsGroup: {{ int . }}
        {{- end }}
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity: {{- toYaml .Values.affinity | nindent 8 }}
      nodeSelector: {{- toYaml .Values.nodeSelector | nindent 8 }}
      tolerations: {{- toYaml .Values.tolerations | nindent 8 }}
      topologySpreadConstraints:
        {{- range $key, $rule := dict "topology.kubernetes.io/zone" .Values.spread.zones "kubernetes.io/hostname" .Values.spread.hosts }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          whenUnsatisfiable: {{ $rule }}
          labelSelector:
            matchLabels: {{- include "leveret.selector" $ | nindent 14 }}
        {{- end }}
      containers:
        - name: leveret
          image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            # Kubernetes 1.35 and later copy this label from the node to the pod. Without it, the value is empty and the node has no zone.
            - name: POD_ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
            - name: RABBITMQ_NODENAME
              value: rabbit@$(POD_NAME).{{ $name }}-nodes.{{ .Release.Namespace }}
            - name: RABBITMQ_DEFAULT_USER
              valueFrom: { secretKeyRef: { name: {{ $secret }}, key: username } }
            - name: RABBITMQ_DEFAULT_PASS
              valueFrom: { secretKeyRef: { name: {{ $secret }}, key: password } }
            - name: RABBITMQ_ERLANG_COOKIE
              valueFrom: { secretKeyRef: { name: {{ $secret }}, key: cookie } }
            {{- with include "leveret.protocols" . | fromYaml }}
            - name: RABBITMQ_ENABLED_PLUGINS
              value: rabbitmq_management,rabbitmq_prometheus{{ range $name, $_ := . }},rabbitmq_{{ $name }}{{ end }}
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- range $portName, $port := include "leveret.clientPorts" . | fromYaml }}
            - { name: {{ $portName }}, containerPort: {{ $port }} }
            {{- end }}
            - { name: metrics, containerPort: 15692 }
            - { name: peers, containerPort: 25672 }
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          {{- if .Values.maintenance }}
          command: [sh, -c, "trap exit TERM; sleep infinity & wait"]
          {{- else }}
          # These two probes check only that the process responds, so a node that waits for its peers is not restarted.
          startupProbe:
            exec: { command: [rabbitmq-diagnostics, -q, ping] }
            periodSeconds: 2
            failureThreshold: 60
            timeoutSeconds: 10
          livenessProbe:
            exec: { command: [rabbitmq-diagnostics, -q, ping] }
            periodSeconds: 20
            failureThreshold: 3
            timeoutSeconds: 10
          # A node without a quorum gets no clients.
          readinessProbe:
            exec: { command: [leveret, check, --ready] }
            periodSeconds: 5
            timeoutSeconds: 10
          # A ready pod stops only when the others have a quorum without it, unless they never can or the release is being deleted.
          lifecycle:
            preStop:
              exec:
                command:
                  - /bin/sh
                  - -c
                  - |
                    while leveret check --ready && getent hosts {{ $name }}-nodes.{{ .Release.Namespace }} &&
                        [ "$(rabbitmqctl cluster_status | sed -n '/^Disk Nodes/,/^Running Nodes/p' | grep -c @)" -gt 2 ] &&
                        ! rabbitmq-upgrade await_online_quorum_plus_one -t 10
                    do sleep 1; done
          {{- end }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/rabbitmq }
            - { name: configuration, mountPath: /etc/rabbitmq/conf.d/20-chart.conf, subPath: 20-chart.conf, readOnly: true }
            {{- if .Values.tls.secretName }}
            - { name: tls, mountPath: /etc/rabbitmq-tls, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: configuration
          configMap: { name: {{ $name }} }
        {{- with .Values.tls.secretName }}
        - name: tls
          secret: { secretName: {{ quote . }} }
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.persistence.size | quote }} }
