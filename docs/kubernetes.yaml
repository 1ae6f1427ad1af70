# Trains one model on four workers. The headless Service gives the Job's pods the DNS names that they use to find each other.
# Replace the image, which must contain `dunlin`, the training command and the volume claim. The volume holds the data and the run
# directory. All pods mount it, so the claim must be ReadWriteMany.
apiVersion: v1
kind: Service
metadata:
  name: dunlin
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    batch.kubernetes.io/job-name: dunlin
---
apiVersion: batch/v1
kind: Job
metadata:
  name: dunlin
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  backoffLimit: 20
  template:
    spec:
      subdomain: dunlin
      restartPolicy: Never
      terminationGracePeriodSeconds: 60
      containers:
        - name: dunlin
          image: registry.example/dunlin
          command: [dunlin, train, mf, --train=/data/ratings.csv, --cluster=env, --out=/data/run, --resume]
          env:
            - name: RANK
              valueFrom:
                fieldRef:
                  fieldPath: metadata.annotations['batch.kubernetes.io/job-completion-index']
            - name: WORLD_SIZE
              value: "4"
            - name: MASTER_ADDR
              value: dunlin-0.dunlin
            - name: MASTER_PORT
              value: "7000"
            - name: DUNLIN_TOKEN
              valueFrom:
                secretKeyRef:
                  name: dunlin
                  key: token
          resources:
            requests:
              cpu: "1"
              memory: 2Gi
          volumeMounts:
            - name: data
              mountPath: /data
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: dunlin
