# A three-node cluster with TLS. It needs the image and the Secret "flotilla-certs": see
# docs/operate/kubernetes.md.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: flotilla
  labels:
    app.kubernetes.io/name: flotilla
spec:
  serviceName: flotilla-peers
  replicas: 3 # FLOTILLA_ENDPOINTS below lists every pod
  # No pod becomes ready without a quorum, so starting them one by one would wait forever.
  podManagementPolicy: Parallel
  # Gives clients time to find a restarted node. Safety rests on the readiness probe alone, because
  # disruption budgets ignore this setting.
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: flotilla
  template:
    metadata:
      labels:
        app.kubernetes.io/name: flotilla
    spec:
      terminationGracePeriodSeconds: 90 # longer than --drain-timeout
      automountServiceAccountToken: false
      # Service links would add variables named FLOTILLA_*, the prefix of the node's own settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          # Two pods on one machine would lose quorum together.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: flotilla
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: flotilla
      containers:
        - name: flotilla
          image: flotilla # built from deploy/Dockerfile
          imagePullPolicy: IfNotPresent
          args:
            - start
            - --data=/data/node
            - --listen=:7001
            - --advertise=$(POD_NAME).flotilla-peers.$(POD_NAMESPACE).svc:7001
            - --join=$(FLOTILLA_ENDPOINTS)
            # flotilla-0 creates the cluster, but only if all other pods answer that their volumes
            # are empty. After losing its own volume, it joins them.
            - --auto-init
            - --api=:7241
            - --etcd=:2379
            - --etcd-advertise=$(POD_NAME).flotilla-peers.$(POD_NAMESPACE).svc:2379
            - --http=:7081
            - --open-http # the kubelet's probes have no client certificate
            - --drain-timeout=60s
            # For encryption at rest, create the Secret "flotilla-store-key" and uncomment the next
            # line. A pod with a plain volume then needs a new one: see docs/operate/security.md.
            # - --store-key=/store-key/store.key
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # These two also configure "kubectl exec flotilla-0 -- flotilla status".
            - name: FLOTILLA_CERTS
              value: /certs
            - name: FLOTILLA_ENDPOINTS
              value: "flotilla-0.flotilla-peers.$(POD_NAMESPACE).svc:7001,\
                flotilla-1.flotilla-peers.$(POD_NAMESPACE).svc:7001,\
                flotilla-2.flotilla-peers.$(POD_NAMESPACE).svc:7001"
          ports:
            - { name: grpc, containerPort: 7001, protocol: TCP }
            - { name: support, containerPort: 7001, protocol: UDP }
            - { name: api, containerPort: 7241, protocol: TCP }
            - { name: etcd, containerPort: 2379, protocol: TCP }
            - { name: http, containerPort: 7081, protocol: TCP }
          # /healthz answers once the store is open, with or without a quorum. Restarting a node
          # that waits for its peers would only delay the quorum.
          startupProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 360
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Passes once the other nodes reach this one, and it has its data.
          readinessProbe:
            httpGet: { path: "/readyz?rollout=self", port: http }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          resources:
            # The node sizes its caches from the memory limit. There is no CPU limit, because a
            # throttled node misses heartbeats and loses its leaders.
            requests: { cpu: "1", memory: 2Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: certs, mountPath: /certs, readOnly: true }
            - { name: store-key, mountPath: /store-key, readOnly: true }
            - { name: tmp, mountPath: /tmp } # for commands that run with "kubectl exec"
      volumes:
        - name: tmp
          emptyDir: {}
        - name: certs
          secret:
            secretName: flotilla-certs
            defaultMode: 288 # 0440
        - name: store-key
          secret:
            secretName: flotilla-store-key
            optional: true # a plain cluster has none
            defaultMode: 288 # 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
