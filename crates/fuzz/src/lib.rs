//! The fuzz targets of all crates. `testbed/tests/fuzz/main.rs` mutates their inputs at random, and `guided.rs` with
//! coverage guidance.

pub use api::manifest::fuzzing::Target;

pub fn all() -> Vec<Target> {
    [
        api::manifest::fuzzing::TARGETS,
        api::protobuf::fuzzing::TARGETS,
        raft_store::fuzzing::TARGETS,
        agent::fuzzing::TARGETS,
        images::fuzzing::TARGETS,
        ingress::fuzzing::TARGETS,
        runtime::fuzzing::TARGETS,
        scenario::fuzzing::TARGETS,
    ]
    .concat()
}
