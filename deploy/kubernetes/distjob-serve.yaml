# Runs `distjob serve` in Kubernetes. The controllers may run anywhere.
#
#   kubectl create namespace distjob
#   kubectl -n distjob create secret generic distjob-serve --from-file=tokens
#   kubectl -n distjob create secret generic distjob-store --from-literal=redis-url=rediss://user:password@host/0
#   kubectl apply -f deploy/kubernetes/distjob-serve.yaml
#   kubectl -n distjob port-forward service/distjob-serve 8642:8642
#
# Build the image from deploy/serve/Dockerfile, push it, and set its name below. Anyone who reaches
# the Service can view all jobs, so the NetworkPolicy admits only this namespace. An ingress must add
# authentication and TLS. The secret distjob-store is the one that controller.yaml uses.
apiVersion: v1
kind: ConfigMap
metadata:
  name: distjob-serve
  namespace: distjob
  labels: {app.kubernetes.io/name: distjob-serve, app.kubernetes.io/part-of: distjob}
data:
  distjob.yaml: |
    namespace: prod  # must match the controllers' namespace
    backend: redis
    controller: serve
    redis:
      url_file: /etc/distjob-store/redis-url
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: distjob-serve
  namespace: distjob
  labels: {app.kubernetes.io/name: distjob-serve, app.kubernetes.io/part-of: distjob}
spec:
  # Each replica polls the store separately.
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: distjob-serve}
  template:
    metadata:
      labels: {app.kubernetes.io/name: distjob-serve, app.kubernetes.io/part-of: distjob}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8642"
    spec:
      # Otherwise a Service named distjob-serve sets DISTJOB_SERVE_PORT=tcp://...
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: serve
          image: distjob-serve:0.9.0
          args: [serve, --tokens, /etc/distjob-tokens/tokens]
          ports:
            - {name: http, containerPort: 8642}
          livenessProbe:
            httpGet: {path: /healthz, port: http}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
          resources:
            requests: {cpu: 50m, memory: 96Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: settings, mountPath: /etc/distjob, readOnly: true}
            - {name: store, mountPath: /etc/distjob-store, readOnly: true}
            - {name: tokens, mountPath: /etc/distjob-tokens, readOnly: true}
      volumes:
        - name: settings
          configMap: {name: distjob-serve}
        - name: store
          secret: {secretName: distjob-store, defaultMode: 0440}
        - name: tokens
          secret: {secretName: distjob-serve, defaultMode: 0440}
---
apiVersion: v1
kind: Service
metadata:
  name: distjob-serve
  namespace: distjob
  labels: {app.kubernetes.io/name: distjob-serve, app.kubernetes.io/part-of: distjob}
spec:
  selector: {app.kubernetes.io/name: distjob-serve}
  ports:
    - {name: http, port: 8642, targetPort: http}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: distjob-serve
  namespace: distjob
  labels: {app.kubernetes.io/name: distjob-serve, app.kubernetes.io/part-of: distjob}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: distjob-serve}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
      ports:
        - {port: http}
