apiVersion: v2
name: contextstore
description: The operator that manages Context Store clusters, and their custom resources
type: application
version: 0.7.0
appVersion: "0.7.0"
kubeVersion: ">=1.29.0-0"
keywords: [llm, context, conversation, raft]
