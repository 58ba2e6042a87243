//! Identifies the user of a request.

use super::User;

/// `presented` is the user of the connection: root on the socket, or the subject of a client certificate.
pub fn authenticate(presented: Option<User>) -> Option<User> {
    // A node's certificate outlives its membership, and agents do not use the API.
    presented.filter(|user| !user.is_in("system:nodes"))
}
