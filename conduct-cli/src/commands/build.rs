//! `conduct build`: builds the images of services on this machine.

use conduct_compose::{Build, Origin};
use conduct_image::Platform;

use crate::Exit;
use crate::compose::{
    BuilderOption, FileOptions, ImageBuilder, local_tag, platform_of, usage_error,
};
use crate::errors::Error;
use crate::session::Session;
use crate::sources::Sources;

/// Build the images of services on this machine
///
/// Requires no cluster. conduct up builds too; to deploy exactly these images, add --no-build.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct build --no-cache web")]
pub(crate) struct Args {
    /// Services to build [default: all services in the project]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Set a build argument
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// Do not use the build cache
    #[arg(long)]
    no_cache: bool,
    /// Pull newer versions of base images
    #[arg(long)]
    pull: bool,
    /// Push the images to their registries
    #[arg(long)]
    push: bool,
    /// Expose an SSH agent or key to the build, such as default
    #[arg(long, value_name = "ID[=PATH]")]
    ssh: Vec<String>,
    /// Also build the dependencies of the services
    #[arg(long)]
    with_dependencies: bool,
    #[command(flatten)]
    builder: BuilderOption,
    #[command(flatten)]
    files: FileOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let mut project =
        args.files.read_selection(&args.services, args.with_dependencies, session).await?;
    let mut options: Vec<String> = args.ssh.iter().map(|id| format!("--ssh={id}")).collect();
    options.extend(args.no_cache.then(|| "--no-cache".to_owned()));
    options.extend(args.pull.then(|| "--pull".to_owned()));
    options.extend(args.build_arg.iter().map(|argument| match project.variables.get(argument) {
        Some(value) => format!("--build-arg={argument}={value}"),
        None => format!("--build-arg={argument}"),
    }));
    project.services.retain_mut(|service| {
        let Origin::Build(build) = &mut service.origin else { return false };
        add_options(build, &options);
        true
    });

    let sources = Sources::new(&args.files.sources, session)?;
    for service in &project.services {
        let Origin::Build(build) = &service.origin else { continue };
        session.output.note(format_args!("{}: building", service.name));
        let platform = platform_of(service).map_err(usage_error)?.unwrap_or_else(Platform::host);
        let tag = local_tag(&project.name, service, &platform);
        let builder = ImageBuilder::new(&service.name, &sources, args.builder.choice)?;
        builder.build(build, &tag, &platform)?;
        builder.name_image(&tag, service)?;
        if args.push {
            super::push::push(service, &builder, session)?;
        }
    }

    if project.services.is_empty() {
        session.output.note("No service has a build section.");
    } else if !args.build_arg.is_empty() {
        session
            .output
            .warning("conduct up rebuilds without --build-arg, unless you add --no-build");
    }
    Ok(Exit::Done)
}

fn add_options(build: &mut Build, options: &[String]) {
    build.options.extend_from_slice(options);
    build.bases.values_mut().for_each(|base| add_options(base, options));
}
