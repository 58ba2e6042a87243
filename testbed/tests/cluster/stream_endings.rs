//! Streams deliver everything when a client disconnects or half-closes.
