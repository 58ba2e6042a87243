//! Fast lookup of simulated nodes by ID. IDs are consecutive, starting at 1.

use std::ops::Index;

use super::Node;

#[derive(Default)]
pub struct Nodes(Vec<(u64, Node)>);

impl Nodes {
    /// Adds the node with the next ID.
    pub fn insert(&mut self, id: u64, node: Node) {
        self.0.push((id, node));
        assert_eq!(self.0.len() as u64, id, "ids have no gap");
    }

    pub fn get(&self, id: &u64) -> Option<&Node> {
        self.0.get(position(id)).map(|(_, node)| node)
    }

    pub fn get_mut(&mut self, id: &u64) -> Option<&mut Node> {
        self.0.get_mut(position(id)).map(|(_, node)| node)
    }

    pub fn keys(&self) -> impl Iterator<Item = &u64> {
        self.0.iter().map(|(id, _)| id)
    }

    pub fn values(&self) -> impl Iterator<Item = &Node> {
        self.0.iter().map(|(_, node)| node)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&u64, &Node)> {
        self.0.iter().map(|(id, node)| (id, node))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&u64, &mut Node)> {
        self.0.iter_mut().map(|(id, node)| (&*id, node))
    }
}

impl Index<&u64> for Nodes {
    type Output = Node;

    fn index(&self, id: &u64) -> &Node {
        &self.0[position(id)].1
    }
}

/// The node's index in the vector. ID 0 wraps around to an index that is out of range.
fn position(id: &u64) -> usize {
    id.wrapping_sub(1) as usize
}
