# Migrates the database. Apply it before gaia.yaml, at installation and at each upgrade; see docs/deploying.md.
apiVersion: batch/v1
kind: Job
metadata: {name: migrate}
spec:
  backoffLimit: 3
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: migrate
          image: registry.example/gaia:1.0.0
          args: [prepare]
          envFrom: [secretRef: {name: gaia}]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
