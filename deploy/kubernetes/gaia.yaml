# The nodes, web processes and workers, meant for a dedicated namespace. You provide PostgreSQL, Redis and the Secret
# `gaia`; see docs/deploying.md. Everything is in one List because YAML anchors do not work across documents.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: gaia}
    data:
      ALLOWED_HOSTS: &site gaia.example
      HTTPS_ONLY: "true"
      STAFF_SECOND_FACTOR: "true"
      TRUSTED_PROXIES: 10.0.0.0/8 # the pods of the ingress controller
      CLUSTER_ENABLED: "true"
      CLUSTER_DISCOVERY_NODES: node-0=node-0.node:7400,node-1=node-1.node:7400,node-2=node-2.node:7400
      CLUSTER_NODE_URLS: http://node-0.node:7500,http://node-1.node:7500,http://node-2.node:7500

  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: worker}
    spec:
      replicas: 2
      selector: {matchLabels: &worker {app: gaia, role: worker}}
      template:
        metadata: {labels: *worker}
        spec:
          <<: &pod
            automountServiceAccountToken: false
            enableServiceLinks: false
            securityContext:
              runAsNonRoot: true
              fsGroup: 10001
              seccompProfile: {type: RuntimeDefault}
            volumes: [{name: tmp, emptyDir: {}}]
          containers:
            - <<: &container
                image: registry.example/gaia:1.0.0
                envFrom: [configMapRef: {name: gaia}, secretRef: {name: gaia}]
                resources: {requests: {cpu: 250m, memory: 256Mi}}
                volumeMounts: [&tmp {name: tmp, mountPath: /tmp}]
                securityContext:
                  allowPrivilegeEscalation: false
                  readOnlyRootFilesystem: true
                  capabilities: {drop: [ALL]}
                # /healthz depends on no other process, so one failure does not cause other pods to restart.
                startupProbe: {httpGet: &alive {path: /healthz, port: 7500}, periodSeconds: 2, failureThreshold: 150}
                livenessProbe: {httpGet: *alive, timeoutSeconds: 5}
              name: worker
              args: [usability_worker]

  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: web}
    spec:
      replicas: 2
      selector: {matchLabels: &web {app: gaia, role: web}}
      template:
        metadata: {labels: *web}
        spec:
          <<: *pod
          topologySpreadConstraints:
            - maxSkew: 1
              topologyKey: kubernetes.io/hostname
              whenUnsatisfiable: ScheduleAnyway
              labelSelector: {matchLabels: *web}
          containers:
            - <<: *container
              name: web
              args: [web]
              # Not /readyz: without a leader or Redis it fails on every pod, which would take teachers' pages down too.
              readinessProbe:
                httpGet: {path: /healthz, port: 8000, httpHeaders: [{name: Host, value: *site}]}
                timeoutSeconds: 5
              # Gives the ingress time to stop routing to the pod before it stops listening.
              lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}

  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: node}
    spec:
      serviceName: node
      replicas: 3
      # On the first start, no founding member becomes ready until the others are running.
      podManagementPolicy: Parallel
      minReadySeconds: 10
      selector: {matchLabels: &node {app: gaia, role: node}}
      template:
        metadata: {labels: *node}
        spec:
          <<: *pod
          affinity:
            podAntiAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: *node}}
          containers:
            - <<: *container
              name: node
              args: [raft_node]
              env:
                - {name: CLUSTER_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
                - {name: CLUSTER_ADVERTISE_ADDR, value: "$(CLUSTER_NODE_ID).node:7400"}
              volumeMounts: [*tmp, {name: data, mountPath: /data}]
              readinessProbe: {httpGet: {path: /readyz, port: 7500}, periodSeconds: 5, timeoutSeconds: 5}
      volumeClaimTemplates:
        - metadata: {name: data}
          spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 2Gi}}}

  # Unready pods are published too: founding members must find each other first, and Prometheus must scrape them.
  - apiVersion: v1
    kind: Service
    metadata: {name: node}
    spec:
      <<: &headless {clusterIP: None, publishNotReadyAddresses: true, ports: [{name: private, port: 7500}]}
      selector: *node
  - {apiVersion: v1, kind: Service, metadata: {name: web}, spec: {<<: *headless, selector: *web}}
  - {apiVersion: v1, kind: Service, metadata: {name: worker}, spec: {<<: *headless, selector: *worker}}

  - apiVersion: v1
    kind: Service
    metadata: {name: site}
    spec: {selector: *web, ports: [{name: http, port: 8000}]}

  - apiVersion: networking.k8s.io/v1
    kind: Ingress
    metadata: {name: gaia}
    spec:
      tls: [{hosts: [*site], secretName: gaia-tls}]
      rules:
        - host: *site
          http:
            paths: [{path: /, pathType: Prefix, backend: {service: {name: site, port: {name: http}}}}]

  - apiVersion: policy/v1
    kind: PodDisruptionBudget
    metadata: {name: node}
    spec: {maxUnavailable: 1, selector: {matchLabels: *node}}
  - apiVersion: policy/v1
    kind: PodDisruptionBudget
    metadata: {name: web}
    spec: {maxUnavailable: 1, selector: {matchLabels: *web}}

  # From outside the namespace only the site's port is reachable.
  - apiVersion: networking.k8s.io/v1
    kind: NetworkPolicy
    metadata: {name: gaia}
    spec:
      podSelector: {matchLabels: {app: gaia}}
      ingress:
        - from: [podSelector: {}]
        - ports: [port: 8000]
