# Copy this file to secret.yaml and fill it in. Git ignores secret.yaml.
apiVersion: v1
kind: Secret
metadata:
  name: leveret
type: Opaque
stringData:
  username: ""
  password: ""
  # The cluster secret. Use a long random string, such as the output of `openssl rand -hex 32`.
  cookie: ""
