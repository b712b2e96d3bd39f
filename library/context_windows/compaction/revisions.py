"""The version numbers of the rules by which windows are made.

All replicas of a chat must build the same window, also while a cluster runs two releases. So each
log entry names a revision, and a release can apply its predecessor's as well as its own. The
library always uses the newest. CONTRIBUTING.md says how to change a rule.
"""

REVISION = 5
"""The rules of this release. It equals the node's newest feature level."""

OLDEST_REVISION = 4
"""The rules of the previous release, which `previous_rules` keeps."""
