"""Changes a cluster: applies its Kubernetes objects and policies, and carries out the action that
`planning` has chosen, such as restarting a pod."""
