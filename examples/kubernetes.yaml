# Trains one model on four pods, which find each other through the headless Service. Needs Kubernetes 1.31 or later.
# Replace the image (see Dockerfile), the training options and the volume claim. The volume holds the data and the run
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
  podFailurePolicy:
    rules:
      # Evictions, preemptions and lost nodes do not count toward backoffLimit.
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
      # Nor do the pods that exit because another was evicted (3) or lost (4).
      - action: Ignore
        onExitCodes: {operator: In, values: [3, 4]}
      # A restart cannot fix invalid input (2), divergence (5) or lost input (8).
      - action: FailJob
        onExitCodes: {operator: In, values: [2, 5, 8]}
  # The run is complete when rank 0 succeeds. Kubernetes then deletes any replacement that is still waiting to join.
  successPolicy:
    rules:
      - succeededIndexes: "0"
  template:
    spec:
      subdomain: dunlin
      restartPolicy: Never
      terminationGracePeriodSeconds: 60
      securityContext:
        fsGroup: 10001 # lets the image's user write to the volume
      containers:
        - name: dunlin
          image: registry.example/dunlin
          command: [dunlin, train, --cluster=env, --min-workers=1, --resume]
          args: [mf, --train=/data/ratings.csv, --out=/data/run]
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
