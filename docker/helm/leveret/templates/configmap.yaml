apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "leveret.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
data:
  20-chart.conf: |
    cluster_formation.target_cluster_size_hint = {{ .Values.replicas }}
    {{- include "leveret.config" . | nindent 4 }}
