# An application that knows nothing of Weft. Its image is built in kube/images.py.
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: web}}
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: db}}
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: front}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 1
  selector: {matchLabels: &web {app: web}}
  template:
    metadata: {labels: *web}
    spec:
      serviceAccountName: web
      automountServiceAccountToken: no
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000}
      volumes: [{name: site, secret: {secretName: site}}]
      containers:
        - name: app
          image: images.test/apps:1
          args: [python3, /app/inject_app.py, serve]
          volumeMounts: [{name: site, mountPath: /site}]
          ports: [{name: site, containerPort: 8080}]
          startupProbe: {httpGet: {port: 8443, scheme: HTTPS}, periodSeconds: 1, timeoutSeconds: 9, failureThreshold: 120}
          livenessProbe: {grpc: {port: 8081, service: app}, timeoutSeconds: 9}
          readinessProbe:
            httpGet: {port: site, path: "ready?deep=1", httpHeaders: [{name: Host, value: probe.example}]}
            periodSeconds: 1
            timeoutSeconds: 9
          # An HTTP hook fails unless its port is open, and the next container starts only after this hook.
          lifecycle: {postStart: {exec: {command: [curl, --retry, "120", --retry-delay, "1", --retry-connrefused, "127.0.0.1:8080"]}}}
        - name: hooked
          image: images.test/apps:1
          args: [sh, -c, "trap exit TERM; sleep 1h & wait"]
          lifecycle: {postStart: {httpGet: {port: 8080}}}
---
apiVersion: v1
kind: Service
metadata: {name: web, annotations: {weft.dev/host: mesh-public.mesh.svc}}
spec:
  selector: {app: web}
  ports:
    - {name: http, port: 80, targetPort: site}
    - {name: grpc, port: 8081}
    - {name: http-chat, port: 8082}
    - {name: https, port: 8443}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: redis, labels: {tier: cache}}
spec:
  selector: {matchLabels: {app: redis}}
  template:
    metadata: {labels: {app: redis}}
    spec:
      serviceAccountName: db
      containers:
        - name: redis
          image: images.test/apps:1
          args: [redis-server, --save, "", --protected-mode, "no"]
          readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 1, timeoutSeconds: 9}
---
{apiVersion: v1, kind: Service, metadata: {name: redis}, spec: {selector: {app: redis}, ports: [{port: 6379}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: pg}
spec:
  selector: {matchLabels: {app: pg}}
  template:
    metadata: {labels: {app: pg}}
    spec:
      serviceAccountName: db
      containers:
        - name: postgres
          image: images.test/apps:1
          securityContext: {runAsUser: 999}
          args:
            - sh
            - -ec
            - |
              initdb -D data -U postgres --no-sync --no-locale
              echo 'host all all all trust' >> data/pg_hba.conf
              exec postgres -D data -h 0.0.0.0 -k '' -F
          readinessProbe: {exec: {command: [pg_isready, -h, 127.0.0.1]}, periodSeconds: 2, timeoutSeconds: 9}
---
{apiVersion: v1, kind: Service, metadata: {name: pg}, spec: {selector: {app: pg}, ports: [{port: 5432}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: front, labels: {app: front}}
spec:
  serviceAccountName: front
  containers: [{name: idle, image: images.test/apps:1, args: [sleep, 1h]}]
