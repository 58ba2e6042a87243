//! Jobs count every pod exactly once.
