//! What the commands promise on a healthy cluster.

use std::time::Duration;

use super::{DATABASE_NODE, FILE, Shop, with_shop};
use crate::support::cases::{cases, run_in_order};
use crate::support::shell::try_sh;

const UPDATE: &str = "skein stack update STACK";

#[test]
fn updates_keep_every_row() {
    with_shop("updates", |shop| {
        run_in_order(cases![
            update_that_cannot_be_undone_is_refused(shop),
            failed_migration_is_rolled_back(shop),
            clients_are_kept_out_until_the_admission(shop),
            blocked_rollback_is_a_problem(shop),
            deploy_does_not_install_an_image_that_has_failed(shop),
            good_update_outlasts_deploys_and_prunes(shop),
            undo_discards_only_what_it_names(shop),
            updated_image_returns_to_its_volume(shop),
            failed_deploy_restores_files_and_services(shop),
            stack_without_volumes_rolls(shop),
        ]);
    });
}

fn database_pod(shop: &Shop<'_>) -> String {
    shop.project.pods("db")[0]["metadata"]["name"].as_str().unwrap().into()
}

fn update_that_cannot_be_undone_is_refused(shop: &Shop<'_>) {
    let project = &shop.project;
    let pod = database_pod(shop);
    project.prints(UPDATE, "is up to date");
    project.fails("skein stack undo STACK --keep-data", "no protected update");

    shop.publish("broken1");
    let listing = project.prints("skein stack outdated", &format!("{}/app:latest", shop.registry));
    assert!(listing.contains("postgres:15: it was built or loaded"), "{listing}");

    project.prints("skein create --name other --node host3 -v shop_data:/data small:1 true", "");
    project.fails(UPDATE, "container other also writes to volume shop_data");
    project.prints("skein rm other", "");

    let with_directory = FILE.replace("configs: [greeting]", "volumes: ['./uploads:/uploads']");
    project.write("other.yaml", &with_directory.replace("REGISTRY", &shop.registry));
    project.fails("DEPLOY -c other.yaml --protected", "writes to the directory /srv/shop/uploads");

    assert_eq!(database_pod(shop), pod);
}

fn failed_migration_is_rolled_back(shop: &Shop<'_>) {
    let project = &shop.project;
    let tag = format!("skein image inspect -f '{{{{.Id}}}}' {}/app:latest", shop.registry);
    let tagged_image = project.prints(&tag, "sha256:");

    let output = project.fails(&format!("{UPDATE} --timeout 20s"), "its volumes were restored from backup");
    assert!(output.contains("backing up the failed state"), "{output}");
    shop.assert_runs("v1");

    project.prints("skein backup ls", "(failed-update)");
    project.prints("skein stack outdated STACK", "failed or undone before");
    assert_eq!(project.prints(&tag, ""), tagged_image);

    // The newest backup has the failed state.
    project.fails("skein volume restore --yes shop_data", "no backup of this cluster has a copy");
}

fn clients_are_kept_out_until_the_admission(shop: &Shop<'_>) {
    let Shop { world, project, .. } = shop;
    project.prints(&format!("{UPDATE} --detach"), "has started");
    world.until("the database is ready", || shop.status()["update"]["released"].to_string().contains("app"));

    let address = project.pods("db")[0]["status"]["podIP"].as_str().unwrap().to_owned();
    let connects = |node: usize, address: &str| {
        try_sh(world, node, &format!("timeout 1 bash -c ': </dev/tcp/{address}/5432'")).0 == 0
    };
    let acknowledged = shop.acknowledged();

    assert!(
        !connects(DATABASE_NODE, &address) && !connects(DATABASE_NODE, "127.0.0.1") && !connects(0, &address)
    );
    assert!(
        world.testbed.outside().connect("10.77.0.13:5432".parse().unwrap(), Duration::from_secs(1)).is_err()
    );
    assert_eq!(shop.acknowledged(), acknowledged);

    project.fails("DEPLOY", "cannot be changed during its update");
    project.fails("skein stack rm STACK", "cannot be changed during its update");
    project.fails("skein backup disable", "needs the backups");
    let backup = shop.status()["update"]["backup"].as_str().unwrap().to_owned();
    project.fails(&format!("skein volume restore --yes --backup {backup} shop_data"), "during the update");
    project.fails(
        "skein chaos enable && skein chaos isolate host2 --yes",
        "stack default/shop is being updated",
    );

    project.prints(&format!("{UPDATE} --cancel || {UPDATE} --wait || true"), "was rolled back");
    shop.assert_runs("v1");
    assert!(connects(DATABASE_NODE, "127.0.0.1"));
}

fn blocked_rollback_is_a_problem(shop: &Shop<'_>) {
    let Shop { world, project, .. } = shop;
    project.prints(&format!("{UPDATE} --detach"), "these volumes are backed up: shop_data\n");
    world.until("the new revision starts", || shop.status()["update"]["phase"] == "starting");

    project.prints("mv /srv/repository /srv/unplugged", "");
    project.prints(&format!("{UPDATE} --cancel --detach"), "is cancelled");
    project.until_prints("skein why -o json || true", "UpdateBlocked");

    project.prints("mv -T /srv/unplugged /srv/repository", "");
    project.fails(&format!("{UPDATE} --wait"), "its volumes were restored from backup");
    shop.assert_runs("v1");
}

fn deploy_does_not_install_an_image_that_has_failed(shop: &Shop<'_>) {
    let project = &shop.project;
    project.fails("DEPLOY --protected --resolve-image always --wait-timeout 15s", "was rolled back");

    let output = project.prints("DEPLOY --wait", "so it keeps its image");
    assert!(output.contains("shop-app unchanged"), "{output}");
    shop.assert_runs("v1");
}

fn good_update_outlasts_deploys_and_prunes(shop: &Shop<'_>) {
    let project = &shop.project;
    shop.publish("v2");
    project.prints(UPDATE, "has succeeded");
    shop.assert_runs("v2");

    let plan = project.prints("DEPLOY --dry-run", "shop-app unchanged");
    assert!(!plan.contains(" changed"), "{plan}");
    project.prints("DEPLOY --wait && skein rollout prune --keep 0 -f && skein image prune -a -f", "");
    project.prints("skein scale deployment/STACK-app --replicas 0 && skein image prune -a -f", "");
    project.prints("skein scale deployment/STACK-app --replicas 1 && DEPLOY --wait", "");
    project.prints(
        "skein rollout restart deployment/STACK-app && skein rollout status deployment/STACK-app",
        "",
    );
    shop.assert_runs("v2");
}

fn updated_image_returns_to_its_volume(shop: &Shop<'_>) {
    shop.publish("v4");
    shop.project.prints(UPDATE, "has succeeded");

    shop.project.prints("skein stack auto-update STACK --notify && skein stack rm STACK", "");
    let is_cleaned_up = || shop.status()["policy"].is_null().then_some(());
    assert!(testbed::clock::poll_with_back_off(Duration::from_secs(90), is_cleaned_up).is_some());

    shop.project.prints("DEPLOY --wait", "");
    shop.assert_runs("v4");
}

fn undo_discards_only_what_it_names(shop: &Shop<'_>) {
    let project = &shop.project;
    project.prints("skein stack undo STACK --keep-data", "has succeeded");
    shop.assert_runs("v1");
    assert!(shop.has_column("v2"));

    shop.publish("v3");
    let before = shop.acknowledged();
    project.prints(UPDATE, "has succeeded");
    shop.assert_runs("v3");
    shop.query("insert into rows values (-1)");

    project.fails("skein stack undo STACK --with-data", "DISCARDS ALL WRITES SINCE");
    project.prints("skein stack undo STACK --with-data --yes", "has succeeded");
    shop.until_serves("v1");
    assert!(before.is_subset(&shop.rows()) && !shop.rows().contains("-1") && !shop.has_column("v3"));

    project.prints("skein backup ls", "(before-undo)");
    project.fails("skein stack undo STACK --keep-data", "no protected update");
    project.write("acknowledged", "");
}

fn failed_deploy_restores_files_and_services(shop: &Shop<'_>) {
    let project = &shop.project;
    let with_migration = |sql: &str| {
        let migration = format!(
            "services:\n  migrate:\n    image: postgres:15\n    restart: 'no'\n    depends_on: {{db: {{condition: service_healthy}}}}\n    command: psql -h db -U postgres -c '{sql}' -c 'select note from rows limit 1'\n"
        );
        let file = FILE.replace("REGISTRY", &shop.registry).replace("services:\n", &migration);
        let file = file.replace("  app:", "  web:").replace("content: hello", "content: goodbye");
        let order = "{migrate: {condition: service_completed_successfully}}\n    healthcheck";

        project.write(
            "compose.yaml",
            &file.replace("{db: {condition: service_healthy}}\n    healthcheck", order),
        );
    };

    with_migration("alter table rows drop column note");
    project.fails("DEPLOY --protected", "service migrate has failed");
    shop.assert_runs("v4");
    project.prints("skein exec deployment/STACK-app -- cat /greeting", "hello");
    assert_eq!(project.prints("skein stack services STACK", "").lines().count(), 3);

    with_migration("alter table rows add column migrated int");
    project.prints("DEPLOY --protected", "has succeeded");
    project.prints("skein exec deployment/STACK-web -- cat /greeting", "goodbye");
    project.prints("DEPLOY --protected", "is up to date");

    with_migration("select 1");
    project.prints("DEPLOY --protected", "has succeeded");
    assert!(shop.has_column("migrated") && project.pods("app").is_empty());
}

fn stack_without_volumes_rolls(shop: &Shop<'_>) {
    let file = |command: &str| {
        format!(
            "services:\n  web: {{image: 'postgres:15', init: true, command: '{command}', deploy: {{update_config: {{order: start-first}}}}, healthcheck: {{test: 'sleep 1', interval: 1s}}}}\n"
        )
    };
    let project = super::Project::new(shop.world, "site", &file("sleep 999"));
    project.fails("DEPLOY --protected", "does not exist yet");
    project.prints("DEPLOY --wait", "");
    let uid = project.pods("web")[0]["metadata"]["uid"].clone();

    project.write("compose.yaml", &file("false"));
    let output = project.fails("DEPLOY --protected --wait-timeout 10s", "was rolled back");
    assert!(output.contains("replaced while they run"), "{output}");
    assert!(project.pods("web").iter().any(|pod| pod["metadata"]["uid"] == uid));
}
