# A mesh on Kubernetes: three seeds that stay, and workers that may be scaled at any time.
#
#   zmesh key create; zmesh key export | kubectl create secret generic zmesh-key --from-file=key=/dev/stdin
#   kubectl apply -f kubernetes.yaml
#   kubectl scale deployment zmesh-workers --replicas 40
#
# `me/zmesh` is the image of the project's Dockerfile, plus the packages of your tasks.
# Limits of CPU and memory are what tasks book.
# Only a privileged container gets /dev/fuse. Without that line, tasks get a read-only snapshot of their program's files.
apiVersion: v1
kind: Service
metadata:
  name: zmesh
spec:
  clusterIP: None  # the name stands for the addresses of all seeds
  publishNotReadyAddresses: true
  selector: {app: zmesh, role: seed}
  ports:
    - {name: control, port: 27700}
    - {name: gossip, port: 27701}
    - {name: bulk, port: 27702}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: zmesh-seeds
spec:
  replicas: 3
  serviceName: zmesh
  selector:
    matchLabels: {app: zmesh, role: seed}
  template:
    metadata:
      labels: {app: zmesh, role: seed}
    spec:
      terminationGracePeriodSeconds: 75  # a node that leaves takes up to 62 s
      containers:
        - name: node
          image: me/zmesh
          securityContext: {privileged: true}
          # Secrets are mounted as links that others can read, which zmesh refuses as a keyring: so it is imported.
          command: [sh, -c, zmesh key import /secret/key && exec zmesh up --foreground --host auto --join zmesh]
          resources:
            limits: {cpu: "4", memory: 8Gi}
          volumeMounts:
            - {name: key, mountPath: /secret, readOnly: true}
      volumes:
        - name: key
          secret: {secretName: zmesh-key}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: zmesh-workers
spec:
  replicas: 2
  selector:
    matchLabels: {app: zmesh, role: worker}
  template:
    metadata:
      labels: {app: zmesh, role: worker}
    spec:
      terminationGracePeriodSeconds: 75
      containers:
        - name: node
          image: me/zmesh
          securityContext: {privileged: true}
          command: [sh, -c, zmesh key import /secret/key && exec zmesh up --foreground --host auto --join zmesh]
          resources:
            limits: {cpu: "16", memory: 32Gi}
          volumeMounts:
            - {name: key, mountPath: /secret, readOnly: true}
      volumes:
        - name: key
          secret: {secretName: zmesh-key}
