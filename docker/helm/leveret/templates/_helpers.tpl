{{/* The name of the release's objects. A StatefulSet's name may have 52 characters, because it becomes part of a label. */}}
{{- define "leveret.name" -}}
{{- $name := ternary .Release.Name (printf "%s-leveret" .Release.Name) (contains "leveret" .Release.Name) -}}
{{- if or (gt (len $name) 52) (contains "." $name) -}}
{{- fail (printf "choose another release name: %s must have at most 52 characters and no dot" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "leveret.selector" -}}
app.kubernetes.io/name: leveret
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "leveret.labels" -}}
{{ include "leveret.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The enabled further protocols, by the prefix of their configuration keys, each with its ports without and with TLS. */}}
{{- define "leveret.protocols" -}}
{{- $ports := dict "mqtt" "1883, 8883" "webMqtt" "15675, 15676" "stomp" "61613, 61614" "webStomp" "15674, 15673" "stream" "5552, 5551" "webAmqp" "15678, 15677" }}
{{- range $name, $isEnabled := .Values.protocols }}
{{- if $isEnabled }}
{{ snakecase $name }}: [{{ get $ports $name }}]
{{- end }}
{{- end }}
{{- end }}

{{/* The ports for clients, as a map from name to number. */}}
{{- define "leveret.clientPorts" -}}
{{- if .Values.tls.plainListeners }}
amqp: 5672
management: 15672
{{- if .Values.sqs.enabled }}
sqs: {{ .Values.sqs.port }}
{{- end }}
{{- end }}
{{- if .Values.tls.secretName }}
amqps: 5671
management-tls: 15671
{{- if .Values.sqs.enabled }}
sqs-tls: 9325
{{- end }}
{{- end }}
{{- range $name, $ports := include "leveret.protocols" . | fromYaml }}
{{- if $.Values.tls.plainListeners }}
{{ replace "_" "-" $name }}: {{ first $ports }}
{{- end }}
{{- if $.Values.tls.secretName }}
{{ replace "_" "-" $name }}-tls: {{ last $ports }}
{{- end }}
{{- end }}
{{- end }}

{{/* The broker's configuration without the cluster's size. A change to it restarts the pods. */}}
{{- define "leveret.config" -}}
{{- $tls := .Values.tls -}}
{{- if and (not $tls.secretName) (or $tls.betweenNodes (not $tls.plainListeners)) -}}
{{- fail "tls.betweenNodes=true and tls.plainListeners=false need tls.secretName" -}}
{{- end -}}
cluster_name = {{ include "leveret.name" . }}
cluster_formation.peer_discovery_backend = k8s
node_tags.zone = $(POD_ZONE)
vm_memory_high_watermark.relative = 0.6
disk_free_limit.absolute = 1GB
{{- if $tls.plainListeners }}
management.tcp.port = 15672
{{- else }}
listeners.tcp = none
{{- end }}
{{- if and .Values.sqs.enabled $tls.plainListeners }}
leveret.http.tcp.port = {{ .Values.sqs.port }}
{{- else }}
leveret.http.tcp.listener = none
{{- end }}
{{- if $tls.secretName }}
listeners.ssl.default = 5671
{{- $prefixes := list "ssl_options" "management.ssl" }}
{{- if .Values.sqs.enabled }}
{{- $prefixes = append $prefixes "leveret.http.ssl" }}
{{- end }}
{{- if $tls.betweenNodes }}
{{- $prefixes = append $prefixes "leveret.cluster.tls" }}
leveret.cluster.tls.cacertfile = /etc/rabbitmq-tls/ca.crt
{{- end }}
{{- range $prefixes }}
{{ . }}.certfile = /etc/rabbitmq-tls/tls.crt
{{ . }}.keyfile = /etc/rabbitmq-tls/tls.key
{{- end }}
{{- end }}
{{- range $name, $ports := include "leveret.protocols" . | fromYaml }}
{{- if hasPrefix "web_" $name }}
{{ $name }}.tcp.listener = {{ ternary (first $ports) "none" $tls.plainListeners }}
{{- if $tls.secretName }}
{{ $name }}.ssl.port = {{ last $ports }}
{{ $name }}.ssl.certfile = /etc/rabbitmq-tls/tls.crt
{{ $name }}.ssl.keyfile = /etc/rabbitmq-tls/tls.key
{{- end }}
{{- else }}
{{ $name }}.listeners.tcp{{ ternary (printf ".default = %v" (first $ports)) " = none" $tls.plainListeners }}
{{- if $tls.secretName }}
{{ $name }}.listeners.ssl.default = {{ last $ports }}
{{- end }}
{{- end }}
{{- end }}
{{ .Values.config }}
{{- end }}
