# The application in which the tests plant faults: a client calls `web` twice a second, and `web` calls `db` and `cache`.
# The client, `db` and `cache` run on the node HOME_NODE, and each node has one replica of `web`.
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: programs, namespace: shop}
data:
  client: |
    while sleep 0.5; do timeout 3 wget -qO /dev/null http://web:8000/cgi-bin/page & done
  server: |
    cd /tmp && mkdir -p cgi-bin && cp /programs/page cgi-bin && echo ok | tee index.html >ready
    exec httpd -f -p "$LISTEN"
  page: |
    #!/bin/sh
    for each in "$DB" "$CACHE"; do
      timeout 10 wget -qO /dev/null "http://$each/" || status="502 Bad Gateway"
    done
    printf 'Status: %s\r\n\r\n' "${status:-200 OK}"
---
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: Service
  metadata: {name: web, namespace: shop}
  spec: {selector: {app: web}, ports: [{port: 8000}]}
- apiVersion: v1
  kind: Service
  metadata: {name: db, namespace: shop}
  spec: {selector: {app: db}, ports: [{port: 5432, targetPort: 5432}]}
- apiVersion: v1
  kind: Service
  metadata: {name: cache, namespace: shop}
  spec: {selector: {app: cache}, ports: [{port: 11211}]}
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: web, namespace: shop}
  spec:
    replicas: 3
    strategy: {type: Recreate}
    selector: {matchLabels: {app: web}}
    template:
      metadata: {labels: {app: web}}
      spec:
        <<: &pod
          terminationGracePeriodSeconds: 1
          automountServiceAccountToken: false
          volumes: [{name: programs, configMap: {name: programs, defaultMode: 0755}}]
        topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: web}}}
        containers:
        - <<: &server
            name: main
            image: localhost/busybox:1
            command: [sh, /programs/server]
            volumeMounts: [{name: programs, mountPath: /programs}]
          env: [{name: LISTEN, value: "0.0.0.0:8000"}, {name: DB, value: "db:5432"}, {name: CACHE, value: "cache:11211"}]
          readinessProbe: {httpGet: {path: /ready, port: 8000}, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 2}
- apiVersion: apps/v1
  kind: StatefulSet
  metadata: {name: db, namespace: shop}
  spec:
    replicas: 1
    selector: {matchLabels: {app: db}}
    template:
      metadata: {labels: {app: db}}
      spec:
        <<: *pod
        nodeName: HOME_NODE
        containers:
        - <<: *server
          env: [{name: LISTEN, value: "0.0.0.0:5432"}]
          resources: {limits: {cpu: 100m}}
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: cache, namespace: shop}
  spec:
    selector: {matchLabels: {app: cache}}
    template:
      metadata: {labels: {app: cache}}
      spec:
        <<: *pod
        nodeName: HOME_NODE
        containers:
        - <<: *server
          env: [{name: LISTEN, value: "0.0.0.0:11211"}]
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: client, namespace: shop}
  spec:
    replicas: 0
    selector: {matchLabels: {app: client}}
    template:
      metadata: {labels: {app: client}}
      spec:
        <<: *pod
        nodeName: HOME_NODE
        containers:
        - <<: *server
          command: [sh, /programs/client]
