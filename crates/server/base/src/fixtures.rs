//! Views for the tests of other modules.

use conduct_model::{AccessRole, Digest, NodeKey, Now, RequestId, Span, Wall};
use conduct_node::{
    AccessToken, ClientHandle, Command, Config, Effect, Input, Node, Request, Restored, View,
};

use crate::clock::wall;

/// The view of a cluster of one node in which `anna` has a token.
pub fn view_with_token(digest: Digest, role: AccessRole, expires_at: Wall) -> View {
    let (scopes, created_by) = (Vec::new(), String::new());
    let token = AccessToken { digest, role, scopes, created_at: wall(), created_by, expires_at };
    let (id, command) = (RequestId::from_u128(1), Command::set("anna", &token));
    let request = Request { client: ClientHandle(1), id, command };
    let config = Config::local(NodeKey::from_digest(digest), ([127, 0, 0, 1], 9004).into());
    let mut now = Now { wall: wall(), ..Now::default() };
    let mut node = Node::new(now, config, 7, Restored::default());
    let (mut inputs, mut effects) = (vec![Input::Request(request), Input::Start], Vec::new());
    while let Some(input) = inputs.pop() {
        now.time += Span::millis(1);
        node.step(now, input, &mut effects);
        inputs.extend(effects.drain(..).filter_map(|effect| match effect {
            Effect::Persist { n, .. } => Some(Input::Stored(n)),
            _ => None,
        }));
    }
    node.view()
}
