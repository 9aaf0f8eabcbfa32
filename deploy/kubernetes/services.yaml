# Gives each pod the name that it advertises to nodes and clients.
apiVersion: v1
kind: Service
metadata:
  name: flotilla-peers
  labels:
    app.kubernetes.io/name: flotilla
spec:
  clusterIP: None
  # Pods become ready only after they have found each other by these names.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: flotilla
  ports:
    - { name: grpc, port: 7001, targetPort: grpc, protocol: TCP }
    - { name: support, port: 7001, targetPort: support, protocol: UDP }
    - { name: api, port: 7241, targetPort: api, protocol: TCP }
    - { name: etcd, port: 2379, targetPort: etcd, protocol: TCP }
    - { name: http, port: 7081, targetPort: http, protocol: TCP }
---
# The address for clients. They learn the pods' own addresses from the first node that they reach.
apiVersion: v1
kind: Service
metadata:
  name: flotilla
  labels:
    app.kubernetes.io/name: flotilla
spec:
  selector:
    app.kubernetes.io/name: flotilla
  ports:
    - { name: grpc, port: 7001, targetPort: grpc, protocol: TCP }
    - { name: api, port: 7241, targetPort: api, protocol: TCP }
    - { name: etcd, port: 2379, targetPort: etcd, protocol: TCP }
