# Runs `distjob serve` in Kubernetes. The controllers may run anywhere.
#
# Build the image from deploy/serve/Dockerfile, push it, and set its name below. The pod needs the
# secret distjob-store, which controller.yaml uses too, and the secret distjob-serve. The section
# "Deploy to Kubernetes" of docs/howto/deploy-controller.md has the commands that create both.
#
# Anyone who reaches the Service can view all jobs, so the NetworkPolicy admits only this namespace
# and Prometheus. An ingress must add authentication and TLS.
apiVersion: v1
kind: ConfigMap
metadata:
  name: distjob-serve
  namespace: distjob
  labels: {app.kubernetes.io/name: distjob-serve, app.kubernetes.io/part-of: distjob}
data:
  distjob.yaml: |
    namespace: prod  # must match the controllers' namespace
    # Refuses a store that has lost its data, and could therefore give a VM a second holder.
    store_id_file: /etc/distjob-store/store-id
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
      # Makes the pod's pause container process 1. As process 1, Python would discard a SIGTERM for
      # which it has no handler, and keep running until SIGKILL.
      shareProcessNamespace: true
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: serve
          image: distjob-serve:0.12.0
          args: [serve, --tokens, /etc/distjob-tokens/tokens]
          ports:
            - {name: http, containerPort: 8642}
          livenessProbe:
            httpGet: {path: /healthz, port: http}
          # /readyz fails in an outage of the store, which would hide the page and the metrics.
          readinessProbe:
            httpGet: {path: /healthz, port: http}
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
        # Prometheus, which scrapes the pod. Change the namespace and the label to those of yours.
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
          podSelector:
            matchLabels: {app.kubernetes.io/name: prometheus}
      ports:
        - {port: http}
