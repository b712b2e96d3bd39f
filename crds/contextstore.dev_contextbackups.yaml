apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: contextbackups.contextstore.dev
spec:
  group: contextstore.dev
  scope: Namespaced
  names:
    kind: ContextBackup
    listKind: ContextBackupList
    plural: contextbackups
    singular: contextbackup
    shortNames: [ctxb]
    categories: [contextstore]
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - {name: Cluster, type: string, jsonPath: .spec.clusterRef.name}
        - {name: Phase, type: string, jsonPath: .status.phase}
        - {name: Contexts, type: integer, jsonPath: .status.contexts}
        - {name: Messages, type: integer, jsonPath: .status.messages}
        - {name: Size, type: string, jsonPath: .status.size}
        - {name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Stored as, type: string, jsonPath: .status.backupName, priority: 1}
        - {name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].message', priority: 1}
      schema:
        openAPIV3Schema:
          description: >-
            One backup of a cluster, to the destination in its `spec.backup`. Deleting the resource
            stops a running backup, but never deletes a stored one: only the retention does that.
          type: object
          required: [spec]
          x-kubernetes-validations:
            - rule: size(self.metadata.name) <= 180
              message: metadata.name may have at most 180 characters, because the stored backup is named after it
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              description: The wanted backup.
              type: object
              required: [clusterRef]
              x-kubernetes-validations:
                - rule: self == oldSelf
                  message: spec cannot be changed, so create another ContextBackup
              properties:
                clusterRef:
                  description: The ContextCluster, in the same namespace.
                  type: object
                  required: [name]
                  properties:
                    name: {type: string, minLength: 1, maxLength: 43}
            status:
              description: The state of the backup, written by the operator.
              type: object
              default: {observedGeneration: -1} # until the operator has seen it, tools must not take it for ready
              properties:
                observedGeneration: {type: integer, format: int64, description: Newest generation that the operator has processed.}
                phase: {type: string, enum: [Pending, Running, Completed, Failed], description: Completed and Failed are final.}
                backupName: {type: string, description: "Name in the destination, for `bootstrap.fromBackup.name` and `contextstore backup`."}
                destination: {type: object, x-kubernetes-preserve-unknown-fields: true, description: The cluster's `backup.destination` at the start.}
                clusterId: {type: string, description: Id of the cluster.}
                job: {type: string, description: "Name of the Job. It is deleted after a success, and a day after a failure."}
                startedAt: {type: string, format: date-time, description: Start time. A completed backup has all writes that were acknowledged before it.}
                finishedAt: {type: string, format: date-time, description: End time.}
                contexts: {type: integer, format: int64, description: Number of contexts.}
                messages: {type: integer, format: int64, description: Number of messages.}
                bytes: {type: integer, format: int64, description: "Size in the destination, with the data that it shares with other backups."}
                size: {type: string, description: "`bytes` with a unit."}
                sentBytes: {type: integer, format: int64, description: Bytes that the destination did not have yet.}
                conditions:
                  description: "Ready: the backup is complete; otherwise it says why not. Stalled: it has failed."
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, lastTransitionTime, reason, message]
                    properties:
                      type: {type: string, maxLength: 316}
                      status: {type: string, enum: ["True", "False", Unknown]}
                      observedGeneration: {type: integer, format: int64, minimum: 0}
                      lastTransitionTime: {type: string, format: date-time}
                      reason: {type: string, minLength: 1, maxLength: 1024}
                      message: {type: string, maxLength: 32768}
