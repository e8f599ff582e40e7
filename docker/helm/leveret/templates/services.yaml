# DNS names for the nodes. They must resolve before a node is ready, because peer discovery uses them.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "leveret.name" . }}-nodes
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "leveret.selector" . | nindent 4 }}
  ports:
    - { name: peers, port: 25672 }
    - { name: metrics, port: 15692 }
---
# The service for clients. It routes to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "leveret.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.service.annotations | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "leveret.selector" . | nindent 4 }}
  ports:
    {{- range $name, $port := include "leveret.clientPorts" . | fromYaml }}
    - { name: {{ $name }}, port: {{ $port }} }
    {{- end }}
