{{- if not .Values.auth.existingSecret }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "leveret.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
type: Opaque
data:
  {{- range $key := list "username" "password" "cookie" }}
  {{ $key }}: {{ get $.Values.auth $key | required (printf "set auth.%s, or auth.existingSecret" $key) | b64enc | quote }}
  {{- end }}
{{- end }}
