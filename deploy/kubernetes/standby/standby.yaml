# Makes this cluster a standby; see docs/operate/standby.md. The second pod is a spare. The Secrets are
# like the backup agent's, but for the primary's backup. Delete the Deployment after a promotion.
# The certificate's user should be an administrator of both clusters.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: flotilla-standby
  labels:
    app.kubernetes.io/name: flotilla-standby
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: flotilla-standby
  template:
    metadata:
      labels:
        # Not the nodes' label, which the Services and the disruption budget select.
        app.kubernetes.io/name: flotilla-standby
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: standby
          image: flotilla # built from deploy/Dockerfile
          imagePullPolicy: IfNotPresent
          command: [/usr/bin/flotilla]
          args: [standby, run]
          envFrom:
            - secretRef: { name: flotilla-standby } # FLOTILLA_BACKUP and the AWS_ variables
          env:
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: FLOTILLA_ENDPOINTS
              value: flotilla.$(POD_NAMESPACE).svc:7001
            - name: FLOTILLA_CERTS
              value: /keys
            - name: FLOTILLA_BACKUP_KEY
              value: /keys/backup.key
          resources:
            requests: { cpu: 250m, memory: 512Mi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - { name: keys, mountPath: /keys, readOnly: true }
            - { name: tmp, mountPath: /tmp } # for sorting the log
      volumes:
        - name: keys
          secret:
            secretName: flotilla-standby-keys
            defaultMode: 288 # 0440
        - name: tmp
          emptyDir: {}
