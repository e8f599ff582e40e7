# DNS names for the nodes. They must resolve before a node is ready, because peer discovery uses them.
apiVersion: v1
kind: Service
metadata:
  name: leveret-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: leveret
  ports:
    - { name: peers, port: 25672 }
    - { name: amqp, port: 5672 }
    - { name: metrics, port: 15692 }
---
# The service for clients. It routes to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: leveret
spec:
  selector:
    app.kubernetes.io/name: leveret
  ports:
    - { name: amqp, port: 5672 }
    - { name: sqs, port: 9324 }
    - { name: management, port: 15672 }
