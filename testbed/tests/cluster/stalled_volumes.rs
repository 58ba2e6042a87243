//! A stalled volume affects only its pods.
