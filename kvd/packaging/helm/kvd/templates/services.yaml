apiVersion: v1
kind: Service
metadata: { name: kvd }
spec:
  clusterIP: None
  # Nodes must be able to resolve each other before they are ready.
  publishNotReadyAddresses: true
  selector: { app: kvd }
  ports: [{ name: kvd, port: 7400 }]
---
# The service for applications. It includes only nodes that are ready for client requests.
apiVersion: v1
kind: Service
metadata: { name: kvd-clients }
spec:
  selector: { app: kvd }
  ports: [{ name: kvd, port: 7400 }, { name: redis, port: 6379 }]
