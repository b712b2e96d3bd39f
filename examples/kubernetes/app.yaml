# An app of the cluster demo. Copy `env` into your Deployment: both clients read these variables.
apiVersion: batch/v1
kind: Job
metadata:
  name: first-append
spec:
  template:
    spec:
      restartPolicy: OnFailure
      containers:
        - name: app
          image: contextstore:0.7.0  # any image with Python
          env:
            - name: CONTEXTSTORE_URL
              value: http://demo:4000
            - name: CONTEXTSTORE_API_KEY
              valueFrom:
                secretKeyRef: {name: demo-api-key, key: api-key}
          command:
            - python3
            - -c
            - |
              import json, os, urllib.request

              url = os.environ["CONTEXTSTORE_URL"] + "/v1/contexts/hello/messages?create=true"
              headers = {
                  "Authorization": "Bearer " + os.environ["CONTEXTSTORE_API_KEY"],
                  "Content-Type": "application/json",
              }
              # With an id, a second try does not append the message again.
              message = {"id": "m-1", "role": "user", "content": "Where is my order?"}
              request = urllib.request.Request(url, json.dumps({"message": message}).encode(), headers)
              print(urllib.request.urlopen(request, timeout=30).read().decode())
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
