# A context of the cluster demo chooses this policy with {"policy": {"ref": "agents"}}.
# Old tool results leave the window first. The history keeps them.
apiVersion: contextstore.dev/v1alpha1
kind: ContextPolicy
metadata:
  name: agents
spec:
  clusterRef: {name: demo}
  strategy: last_n
  config: {clear_tool_results: true}
  tokenBudget: 32000
