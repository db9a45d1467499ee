//! [`ImageResolver`]: what the name of an image means now. The registry is asked once for each name,
//! by this program, or by a node if only that reaches it.

use std::cell::{OnceCell, RefCell};
use std::sync::Arc;

use conduct_api::ClusterImages;
use conduct_client::registry::{self, Content, ImageCache, ImageName, Pull, Pulled};
use conduct_client::{ByteCounter, Client, ClientError, Credentials};
use conduct_image::{ImageTexts, Platform};
use conduct_model::SortedMap;
use futures_util::{StreamExt as _, stream};

use crate::Output;
use crate::layers::{Origin, ThinImage, image_source, may_ask_cluster};
use crate::progress::with_progress;
use crate::sources::registries::find_login;

const LOOKUPS_MAX: usize = 8;

pub(super) enum Found {
    /// All of it is in the cache.
    Whole(Pulled),
    Thin(ThinImage),
}

impl Found {
    pub(super) fn content(&self) -> Content {
        match self {
            Found::Whole(pulled) => pulled.content,
            Found::Thin(_) => Content::Image,
        }
    }
}

type Answer = Result<Vec<Pulled>, ClientError>;

#[derive(Debug)]
pub(super) struct ImageResolver {
    pub(super) cache: ImageCache,
    client: OnceCell<Arc<Client>>,
    /// The inner `None`: the cluster takes images only with their layers.
    cluster: OnceCell<Option<ClusterImages>>,
    /// By registry. Asking a credential helper takes long.
    logins: RefCell<SortedMap<String, Option<Credentials>>>,
    /// By name and platform.
    answers: RefCell<SortedMap<String, Answer>>,
}

impl ImageResolver {
    pub(super) fn new(cache: ImageCache) -> ImageResolver {
        let (client, cluster, logins, answers) = Default::default();
        ImageResolver { cache, client, cluster, logins, answers }
    }

    /// From now on, images come without their layers.
    pub(super) fn connect(&self, client: Arc<Client>) {
        self.client.get_or_init(|| client);
    }

    async fn cluster(&self) -> Result<Option<(&Client, &ClusterImages)>, ClientError> {
        let Some(client) = self.client.get() else { return Ok(None) };
        if self.cluster.get().is_none() {
            let images = client.images().await?;
            self.cluster.get_or_init(|| images);
        }
        Ok(self.cluster.get().and_then(Option::as_ref).map(|it| (&**client, it)))
    }

    pub(super) async fn platforms(
        &self,
        chosen: Option<&Platform>,
    ) -> Result<Option<Vec<Platform>>, ClientError> {
        Ok(self.cluster().await?.map(|(_, cluster)| {
            let of_nodes: Vec<_> =
                cluster.platforms.iter().filter_map(|it| it.parse().ok()).collect();
            match chosen {
                None if !of_nodes.is_empty() => of_nodes,
                _ => vec![chosen.cloned().unwrap_or_else(Platform::here)],
            }
        }))
    }

    async fn login(&self, registry: &str, output: &mut Output) -> Option<Credentials> {
        if !self.logins.borrow().contains_key(registry) {
            let login = find_login(registry, output).await;
            self.logins.borrow_mut().insert(registry.to_owned(), login);
        }
        self.logins.borrow()[registry].clone()
    }

    pub(super) async fn look_up(
        &self,
        images: &[(ImageName, Option<&Platform>)],
        output: &mut Output,
    ) -> Result<(), ClientError> {
        let mut wanted = SortedMap::new();
        for (image, platform) in images {
            if let Some(platforms) = self.platforms(*platform).await? {
                let login = self.login(&image.registry, output).await;
                wanted.insert(key(image, *platform), (image, platforms, login));
            }
        }
        let ask = async |(key, (image, platforms, login)): (String, (_, Vec<_>, _))| {
            let answer = self.resolve(image, &platforms, login).await;
            self.answers.borrow_mut().insert(key, answer);
        };
        stream::iter(wanted).for_each_concurrent(LOOKUPS_MAX, ask).await;
        Ok(())
    }

    async fn resolve(
        &self,
        image: &ImageName,
        platforms: &[Platform],
        login: Option<Credentials>,
    ) -> Answer {
        let (client, cluster) = self.cluster().await?.expect("it has named its platforms");
        let platforms: Vec<_> = platforms.iter().cloned().map(for_registry).collect();
        let through_node =
            Pull::through(client, (image, image_source(image, login.as_ref())), &self.cache);
        if is_pushed(cluster, image) {
            return through_node.resolve(&platforms).await;
        }
        match Pull::new(image, &self.cache, login)?.resolve(&platforms).await {
            Err(error) if error.is_connection() && may_ask_cluster(image, client) => {
                match through_node.resolve(&platforms).await {
                    Ok(found) if found[0].content == Content::Image => Ok(found),
                    Err(missing @ ClientError::ImageMissing { .. }) => Err(missing),
                    _ => Err(error),
                }
            }
            answer => answer,
        }
    }

    pub(super) async fn find(
        &self,
        image: &ImageName,
        platform: Option<&Platform>,
        is_offline: bool,
        output: &mut Output,
    ) -> Result<Found, ClientError> {
        let login = if is_offline { None } else { self.login(&image.registry, output).await };
        if let Some(platforms) = self.platforms(platform).await? {
            let known = self.answers.borrow_mut().remove(&key(image, platform));
            let found = match known {
                Some(answer) => answer?,
                None if is_offline => {
                    Pull::offline(image, &self.cache)
                        .resolve(&Vec::from_iter(platforms.iter().cloned().map(for_registry)))
                        .await?
                }
                None => self.resolve(image, &platforms, login.clone()).await?,
            };
            if found[0].content == Content::Image {
                return self
                    .thin(image, &found, (&platforms, login, is_offline), output)
                    .await
                    .map(Found::Thin);
            }
        }
        let pull = match is_offline {
            true => Pull::offline(image, &self.cache),
            false => Pull::new(image, &self.cache, login)?,
        };
        let (counter, progress) =
            (ByteCounter::default(), output.progress(format!("pulling {image}"), None));
        let platform = for_registry(platform.cloned().unwrap_or_else(Platform::here));
        with_progress(pull.run(&platform, &counter), &counter, progress).await.map(Found::Whole)
    }

    async fn thin(
        &self,
        image: &ImageName,
        found: &[Pulled],
        (platforms, login, is_offline): (&[Platform], Option<Credentials>, bool),
        output: &mut Output,
    ) -> Result<ThinImage, ClientError> {
        let unusable = |why: String| ClientError::Image { image: image.to_string(), why };
        let read = |digest| {
            let path = self.cache.blob(digest);
            std::fs::read(&path).map_err(|source| ClientError::File {
                path,
                action: "read",
                source,
            })
        };
        let (mut variants, mut made_for) = (Vec::new(), Vec::new());
        for pulled in found {
            let texts = ImageTexts { manifest: read(pulled.digest)?, config: read(pulled.config)? };
            made_for.push(texts.read_config().map_err(|it| unusable(it.to_string()))?.platform());
            variants.push(texts);
        }
        let list =
            |all: &[Platform]| all.iter().map(Platform::to_string).collect::<Vec<_>>().join(", ");
        let mut unserved = platforms.to_vec();
        unserved.retain(|wanted| made_for.iter().all(|it| it.serves(wanted).is_none()));
        if unserved.len() == platforms.len() {
            return Err(unusable(format!(
                "it is made for {}, not for {}",
                list(&made_for),
                list(platforms)
            )));
        } else if !unserved.is_empty() {
            output.warning(format_args!(
                "{image} does not run on the nodes with {}; keep it from them with a constraint",
                list(&unserved)
            ));
        }
        let is_in_cluster = self.cluster().await?.is_some_and(|(_, it)| is_pushed(it, image));
        let origin =
            Origin::Registry { image: image.clone(), login, cache: self.cache.clone(), is_offline };
        Ok(ThinImage {
            tag: image.tag.clone(),
            variants,
            origin: (!is_in_cluster).then_some(origin),
        })
    }
}

fn key(image: &ImageName, platform: Option<&Platform>) -> String {
    format!("{image} {platform:?}")
}

fn is_pushed(cluster: &ClusterImages, image: &ImageName) -> bool {
    cluster.pushed.contains(&ImageName { digest: None, ..image.clone() }.to_string())
}

fn for_registry(Platform { architecture, os, variant }: Platform) -> registry::Platform {
    registry::Platform { os, architecture, variant }
}
