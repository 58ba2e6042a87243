//! Draining, removing and resetting nodes loses no data.
