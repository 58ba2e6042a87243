//! Compares `skein build` with `buildah bud` on one host: uncached, after a change, and unchanged.

use std::path::Path;

use super::containers::time_shell;
use super::{BenchError, Cluster, summarize};

const ROUNDS: usize = 5;
const BUILDAH: &str = "buildah --root /srv/buildah --runroot /run/buildah";
/// A thousand small files and 20 MB of incompressible data.
const CREATE_CONTEXT_SCRIPT: &str = "mkdir -p /srv/app/src && cd /srv/app && seq 500000 | split -l 500 - src/ && head -c 20M /dev/urandom > vendor";
const DOCKERFILE_STEPS: &str = "
WORKDIR /app
COPY vendor .
RUN cp vendor installed
COPY src src
RUN cat src/* > bundle
ENV MODE=production
CMD [\"cat\", \"bundle\"]
";

pub fn compare_with_buildah(cluster: &Cluster, archive: &Path) -> Result<(), BenchError> {
    let srv = cluster.host(0).srv_path();
    time_shell(cluster, CREATE_CONTEXT_SCRIPT)?;
    std::fs::write(srv.join("app/Dockerfile"), format!("FROM {}{DOCKERFILE_STEPS}", cluster.image))?;
    std::fs::copy(archive, srv.join("image.tar"))?;
    time_shell(cluster, &format!("{BUILDAH} pull -q oci-archive:/srv/image.tar"))?;

    let buildah = format!("{BUILDAH} bud --layers --pull-never --isolation chroot");
    for (name, build) in [("skein", "skein build"), ("buildah", &buildah)] {
        for (case, preparation, flags) in [
            ("without cache", "true", "--no-cache"),
            ("after a change", "date +%N > /srv/app/src/aa", ""),
            ("unchanged", "true", ""),
        ] {
            let line = format!("{preparation} && {build} {flags} -q -t app /srv/app");
            let times = (0..ROUNDS).map(|_| time_shell(cluster, &line));
            println!("build {case}, {name}: {}", summarize(times.collect::<Result<_, _>>()?));
        }
    }

    Ok(())
}
