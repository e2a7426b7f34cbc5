# A template for your controller on Redis. Replace the image. See docs/howto/services.md.
#
#   kubectl create namespace distjob
#   kubectl -n distjob create secret generic distjob-store --from-literal=redis-url=rediss://user:password@host/0
#   kubectl apply -f deploy/kubernetes/controller.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: controller
  namespace: distjob
  labels: {app.kubernetes.io/name: controller, app.kubernetes.io/part-of: distjob}
data:
  distjob.yaml: |
    namespace: prod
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
      # Lets a non-root user read the secret.
      securityContext: {fsGroup: 65532}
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
          volumeMounts:
            - {name: settings, mountPath: /etc/distjob, readOnly: true}
            - {name: store, mountPath: /etc/distjob-store, readOnly: true}
      volumes:
        - name: settings
          configMap: {name: controller}
        - name: store
          secret: {secretName: distjob-store, defaultMode: 0440}
