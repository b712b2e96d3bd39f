"""The version numbers of the rules by which windows are made.

All replicas of a chat must build the same window, also while a cluster runs two releases. So each
log entry names a revision, and a release can apply earlier ones as well as its own. The library
always uses the newest. CONTRIBUTING.md says how to change a rule.
"""

REVISION = 7
"""The rules of this release. It equals the node's newest feature level."""

PREVIOUS_REVISION = 6
"""The rules of the previous release, which is the oldest whose nodes may run with this one."""

OLDEST_REVISION = 4
"""The rules of release 0.4, which is the oldest whose volumes open. Never raise it: the replicas of
a killed cluster have applied different parts of their log, and must apply the rest alike."""
