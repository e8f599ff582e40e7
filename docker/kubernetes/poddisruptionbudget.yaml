# A quorum needs two of the three nodes, so only one may be disrupted at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: leveret
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: leveret
