//! Builds and pulls a stack's images, and reads their digests and settings.

use std::collections::BTreeMap;
use std::io::Write;

use api::Object;
use api::reference::{OWN_REGISTRY, Reference};
use api::skein_v1::{ImageDetails, KeptImage};
use api::stacks::task;
use api::stacks::updates::updated_digest;
use api::typed::Image;
use clap::{Parser, ValueEnum};
use docker_compat::stack::{Build, PullPolicy, Service, build_order};
use serde_json::Value;
use tempfile::NamedTempFile;

use super::DeployedStack;
use super::project::Variables;
use crate::client::ClientError;
use crate::commands::docker::images::Logins;
use crate::commands::docker::{build, images};
use crate::commands::{CommandError, if_allowed};
use crate::output;

/// The annotation of an image that came from a registry.
const PULLED: &str = "skein.dev/pulled";

/// When a deploy asks the registry about a tag that the cluster has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Resolve {
    Always,
    Changed,
    Never,
}

/// How a deploy gets its images.
pub struct Provider<'a> {
    pub stack: DeployedStack<'a>,
    /// Including the joined ones.
    pub services: &'a [Service],
    /// The stack's workloads from before the deploy.
    pub stored: &'a [Object],
    pub may_build: bool,
    pub resolve: Option<Resolve>,
    pub logins: Logins,
    pub variables: &'a Variables,
}

/// The records and the settings of the images that the cluster has, by their names in the project.
#[derive(Default)]
pub struct Images(BTreeMap<String, (Object, Value)>);

impl Images {
    /// The digest and the `Config`.
    pub fn get(&self, name: &str) -> Option<(String, Value)> {
        let (record, config) = self.0.get(name)?;
        Some((docker_compat::image::registry_digest(&record.0).into(), config.clone()))
    }

    fn record(&self, name: &str) -> Option<&Object> {
        self.0.get(name).map(|(record, _)| record)
    }
}

impl Provider<'_> {
    pub async fn inspect(&self) -> Result<Images, CommandError> {
        let mut found = Images::default();
        for Service { image: name, .. } in self.services {
            found.0.extend(self.details(name).await?.map(|details| (name.clone(), details)));
        }

        Ok(found)
    }

    async fn details(&self, name: &str) -> Result<Option<(Object, Value)>, CommandError> {
        let DeployedStack { client, namespace, .. } = self.stack;

        match client.fetch(&images::own::details_path(client, namespace, name).await?).await {
            Ok(ImageDetails { image, mut config, .. }) => Ok(Some((Object(image), config["config"].take()))),
            Err(ClientError::Api { code: 404, .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Keeps the images that an update or its rollback has chosen, which the cluster's tags do not name.
    pub async fn with_updates(&self, mut present: Images) -> Result<Images, CommandError> {
        let kept_images = self.stack.kept_images().await?;
        let mut replacements = BTreeMap::new();

        for service in self.services {
            let name = &service.image;
            let Some(digest) = self.kept_digest(service, &present, kept_images.get(name)) else { continue };

            let deleted = || {
                CommandError::Failed(format!(
                    "the image that an update gave service {} is gone: run 'skein pull {name}'",
                    service.name
                ))
            };
            let details = self.details(&images::by_digest(name, &digest)).await?.ok_or_else(deleted)?;
            replacements.insert(name.clone(), details);
        }

        present.0.extend(replacements);
        Ok(present)
    }

    fn kept_digest(&self, service: &Service, present: &Images, kept: Option<&KeptImage>) -> Option<String> {
        let Service { name, image, .. } = service;
        let (tag_digest, _) = present.get(image)?;

        let Some(kept) = kept.filter(|kept| kept.tag == tag_digest) else {
            return self.stored.iter().find_map(|workload| updated_digest(workload, image, &tag_digest));
        };
        if !kept.is_tag_rejected {
            return Some(kept.running.clone());
        }

        // Whoever builds an image, or asks the registry, means to run it.
        let history = format!("service {name}: an update to the present {image} has failed or was undone");
        if self.may_replace(service, present) || !self.has_remote_tag(service, present) {
            output::warn(&format!("{history}, and this deploy tries it again"));
            return None;
        }

        output::warn(&format!(
            "{history}, so it keeps its image. To try again, add '--protected --resolve-image always'"
        ));
        Some(kept.running.clone())
    }

    /// Builds first, because a service may use the image of another. `present` are the images from before.
    pub async fn provide(&self, present: &Images) -> Result<(), CommandError> {
        if self.may_build {
            for (name, build) in build_order(self.services).map_err(CommandError::Failed)? {
                eprintln!("Building {name}");
                self.build(build).await?;
            }
        }

        for service in self.services.iter().filter(|service| !self.builds(service)) {
            if self.resolves(service, present) {
                self.refresh(&service.image).await?;
            } else {
                self.pull(service).await?;
            }
        }

        Ok(())
    }

    /// Whether a deploy could give a service another image than `present` has.
    pub fn may_replace(&self, service: &Service, present: &Images) -> bool {
        self.is_built_here(&service.image)
            || self.resolves(service, present)
            || self.pull_policy(service) == PullPolicy::Always
    }

    /// Names the pulled images whose tags may have moved in their registries.
    pub fn report_unchecked(&self, present: &Images) {
        let mut names: Vec<&str> = Vec::new();
        for service in self.services.iter().filter(|service| service.pull == PullPolicy::Missing) {
            let is_pulled = present.record(&service.image).is_some_and(|record| {
                let reference = Image::of(record).spec().reference();
                record.annotation(PULLED).is_some()
                    || !["docker.io/", "localhost/"].iter().any(|prefix| reference.starts_with(prefix))
            });

            if is_pulled && self.has_remote_tag(service, present) && !names.contains(&service.image.as_str())
            {
                names.push(&service.image);
            }
        }

        if self.resolve.is_none() && !names.is_empty() {
            eprintln!(
                "Not checked for a newer version: {}. To ask the registry, deploy with '--resolve-image always'.",
                names.join(", ")
            );
        }
    }

    fn builds(&self, service: &Service) -> bool {
        self.may_build && service.build.is_some()
    }

    fn is_built_here(&self, image: &str) -> bool {
        self.services.iter().any(|service| self.builds(service) && service.image == image)
    }

    /// Whether the cluster has a service's image under a tag that a registry could have moved. The registry's image with
    /// the name of a built one is unrelated.
    fn has_remote_tag(&self, service: &Service, present: &Images) -> bool {
        let is_remote = |name: Reference| name.digest().is_none() && name.registry() != OWN_REGISTRY;
        let is_foreign = |record: &Object| {
            let spec = Image::of(record).spec();
            !spec.built() && Reference::parse(spec.reference()).is_ok_and(is_remote)
        };

        !service.image.contains('@')
            && !self.is_built_here(&service.image)
            && present.record(&service.image).is_some_and(is_foreign)
    }

    /// Whether `--resolve-image` applies to a service.
    fn resolves(&self, service: &Service, present: &Images) -> bool {
        let is_requested = match self.resolve {
            Some(Resolve::Always) => true,
            Some(Resolve::Changed) => self.stored_image(&service.name) != Some(&service.image),
            Some(Resolve::Never) | None => false,
        };

        is_requested && service.pull == PullPolicy::Missing && self.has_remote_tag(service, present)
    }

    fn stored_image(&self, service: &str) -> Option<&str> {
        self.stored.iter().find_map(|workload| {
            let index = task::services(workload).iter().position(|name| name == service)?;
            workload.list("/spec/template/spec/containers").get(index)?["image"].as_str()
        })
    }

    fn pull_policy(&self, service: &Service) -> PullPolicy {
        match (service.pull, self.resolve) {
            (PullPolicy::Always, Some(Resolve::Never)) => PullPolicy::Missing,
            (policy, _) => policy,
        }
    }

    /// As in Swarm, the deploy continues if the registry does not respond.
    async fn refresh(&self, image: &str) -> Result<(), CommandError> {
        let policy = PullPolicy::Always.as_str();
        match images::ensure_present(self.stack.client, image, policy, false, self.logins).await {
            Err(CommandError::Client(error)) if error.is_unreachable() => return Err(error.into()),
            Err(error) => {
                output::warn(&format!("cannot check {image}, so the cluster's copy is used: {error}"))
            }
            Ok(_) => {}
        }

        Ok(())
    }

    async fn pull(&self, service: &Service) -> Result<(), CommandError> {
        let policy = self.pull_policy(service).as_str();
        let result =
            images::ensure_present(self.stack.client, &service.image, policy, false, self.logins).await;

        // Without the permission, the node pulls it, as for any pod.
        match if_allowed(result) {
            Err(CommandError::Client(error @ ClientError::Api { .. })) if self.logins == Logins::None => {
                Err(CommandError::Failed(format!(
                    "{error}\nThe console does not use your registry logins. If the image needs one, use 'skein stack deploy'."
                )))
            }
            result => result.map(drop),
        }
    }

    async fn build(&self, build: &Build) -> Result<(), CommandError> {
        #[derive(Parser)]
        struct CommandLine {
            #[command(flatten)]
            build: build::Build,
        }

        let mut files = Vec::new();
        let mut write_file = |text: &str| {
            let mut file = NamedTempFile::new()?;
            file.write_all(text.as_bytes())?;

            let path = file.path().display().to_string();
            files.push(file);
            Ok::<_, CommandError>(path)
        };

        let mut words = vec!["skein build".to_string(), format!("--namespace={}", self.stack.namespace)];
        if let Some(text) = &build.dockerfile {
            words.push(format!("--file={}", write_file(text)?));
        }

        // A build reads only the variables of this process.
        for argument in &build.arguments {
            let secret = argument.rsplit_once(",env=").filter(|_| argument.starts_with("--secret="));
            match secret.and_then(|(start, name)| Some((start, self.variables.get(name)?))) {
                Some((start, value)) => words.push(format!("{start},src={}", write_file(value)?)),
                None => words.push(argument.clone()),
            }
        }

        let line = CommandLine::try_parse_from(words);
        let line = line.map_err(|error| CommandError::Failed(format!("invalid build: {error}")))?;
        line.build.run(self.stack.client).await
    }
}
