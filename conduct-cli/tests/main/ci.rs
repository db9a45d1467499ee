//! Tests of the workflows that `conduct init --ci` writes.

use std::fs;
use std::process::Command;

use conduct_tests::run;
use conduct_tests::tools::have;

const FILE: &str = "
name: shop
services:
  db: {image: db, ports: ['5432:5432'], volumes: ['/srv/shop/db:/data:ro']}
  web: {image: web, secrets: [key], x-conduct: {domains: ['*.example.com']}}
secrets: {key: {external: true}}
";

#[test]
fn generated_workflows_pass_actionlint_list_their_scopes_and_overwrite_nothing() {
    if !(have("git", "git") && have("actionlint", "actionlint")) {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let execute = |binary: &str, line: &str| {
        run(Command::new(binary).args(line.split(' ')).current_dir(&dir).env("HOME", dir.path()))
    };
    let init = |provider: &str| {
        execute(env!("CARGO_BIN_EXE_conduct"), &format!("init app --ci {provider}"))
    };
    fs::create_dir(dir.path().join("app")).unwrap();
    fs::write(dir.path().join("app/compose.yaml"), FILE).unwrap();
    execute("git", "init -b $(id)").ok();
    init("github").failed(2, "git remote add");
    execute("git", "remote add origin https://ci:password@github.com/acme/shop.git").ok();
    init("github").failed(2, "cannot be used in a workflow");
    execute("git", "checkout -b trunk").ok();

    let scopes = "--role deploy --scope shop --scope dir:/srv/shop/db \
                  --scope 'host:*.example.com' --scope port:5432\n";
    for (provider, file, grant) in [
        (
            "github",
            ".github/workflows/conduct.yml",
            "content.com --repository acme/shop --branch trunk",
        ),
        ("gitlab", ".gitlab-ci.yml", "https://github.com --repository acme/shop --branch trunk"),
        ("gitea", ".gitea/workflows/conduct.yml", "conduct token create shop-ci"),
    ] {
        let output = init(provider);
        assert!(output.ok().contains(&format!("{grant} {scopes}")), "{output:?}");
        assert!(output.ok().contains("--role deploy --scope preview:shop\n"), "{output:?}");
        assert!(output.stderr.contains("--secrets-from PROJECT"), "{output:?}");
        assert!(init(provider).ok().contains("is up to date"));
        if provider != "gitlab" {
            execute("actionlint", file).ok();
        }

        let path = dir.path().join(file);
        assert!(fs::read_to_string(&path).unwrap().contains("--project-directory app/ --wait"));
        fs::write(&path, "edited").unwrap();
        init(provider).failed(5, "already exists");
        assert_eq!(fs::read_to_string(&path).unwrap(), "edited");
    }
}
