//! Identifies the user of a request.

use super::User;

/// `connection_user` is root on the socket, or the subject of a client certificate.
pub fn authenticate(connection_user: Option<User>) -> Option<User> {
    // A node's certificate outlives its membership, and agents do not use the API.
    connection_user.filter(|user| !user.is_in("system:nodes"))
}
