# A template for your controller on Redis. Replace the image.
#
# The pods need the secret distjob-store, with the keys redis-url and store-id. The section "Deploy
# to Kubernetes" of docs/howto/deploy-controller.md has the commands that create it and apply this
# file.
apiVersion: v1
kind: ConfigMap
metadata:
  name: controller
  namespace: distjob
  labels: {app.kubernetes.io/name: controller, app.kubernetes.io/part-of: distjob}
data:
  distjob.yaml: |
    namespace: prod
    # Refuses a store that has lost its data, and could therefore give a VM a second holder.
    store_id_file: /etc/distjob-store/store-id
    backend: redis
    redis:
      url_file: /etc/distjob-store/redis-url
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: controller
  namespace: distjob
  labels: {app.kubernetes.io/name: controller, app.kubernetes.io/part-of: distjob}
spec:
  replicas: 3
  selector:
    matchLabels: {app.kubernetes.io/name: controller}
  template:
    metadata:
      labels: {app.kubernetes.io/name: controller, app.kubernetes.io/part-of: distjob}
    spec:
      # Otherwise a Service named distjob-serve sets DISTJOB_SERVE_PORT=tcp://...
      enableServiceLinks: false
      # Makes the pod's pause container process 1. As process 1, Python would discard a SIGTERM for
      # which it has no handler, and keep running until SIGKILL.
      shareProcessNamespace: true
      # With the container's securityContext, this meets the Pod Security level "restricted".
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532  # your image must work as this user
        runAsGroup: 65532
        fsGroup: 65532  # lets that user read the secret
        seccompProfile: {type: RuntimeDefault}
      # Time until SIGKILL. Set it to the longest step that must not be interrupted.
      terminationGracePeriodSeconds: 90
      containers:
        - name: controller
          image: controller:1.0.0
          env:
            - {name: DISTJOB_CONFIG, value: /etc/distjob/distjob.yaml}
          resources:
            # No CPU limit: a throttled controller may miss its session renewals.
            requests: {cpu: 250m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: settings, mountPath: /etc/distjob, readOnly: true}
            - {name: store, mountPath: /etc/distjob-store, readOnly: true}
      volumes:
        - name: settings
          configMap: {name: controller}
        - name: store
          secret: {secretName: distjob-store, defaultMode: 0440}
