// `make generate` writes this file from the node's state/api/marks.py.
export const MARKS = ["turn", "joined", "regenerate", "unfinished", "ending", "lease", "outcomes", "error", "error_cause", "refused", "left_out", "kept", "usage_estimated", "withdrawn"];
export const ERROR = "error";
export const CAUSE = "error_cause";
