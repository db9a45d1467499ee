import * as api from "../api.js";
import { errorText } from "../format.js";
import { connect } from "../state.js";
import { useEffect, useState } from "../vendor/hooks.js";
import { Command, Failure, Heading, html } from "../widgets.js";

export function LoginView() {
  const [{ isBusy, error }, setProgress] = useState({ isBusy: false, error: "" });
  const [hasSso, setHasSso] = useState(false);
  const fail = (/** @type {unknown} */ error) => setProgress({ isBusy: false, error: errorText(error) });
  useEffect(() => {
    api.ssoStatus().then(({ issuer }) => setHasSso(Boolean(issuer)), fail);
    if (!new URLSearchParams(location.search).has("state")) return;
    setProgress({ isBusy: true, error: "" });
    api.finishSso().then(connect, fail);
  }, []);
  // Nodes reject tokens sent in plaintext, but by then the token may have been intercepted.
  if (!isSecureContext) {
    const secure = location.href.replace(/^http:/, "https:");
    return html`<main class="login stack"><${Heading} title="Use HTTPS" /><p>Log in at <a href=${secure}>${secure}</a></p></main>`;
  }
  const submit = (/** @type {SubmitEvent & {currentTarget: HTMLFormElement}} */ event) => {
    event.preventDefault();
    setProgress({ isBusy: true, error: "" });
    const token = String(new FormData(event.currentTarget).get("token"));
    api.logIn(token).then(connect, fail);
  };
  return html`<main class="login stack">
    <p class="brand"><img src="/console/icon.svg" alt="" />Conduct</p>
    <form class="card stack" onSubmit=${submit}>
      <${Heading} title="Log in" about=${new URL(api.currentOrigin()).host} />
      ${hasSso && html`<button type="button" disabled=${isBusy} onClick=${() => api.startSso().catch(fail)}>Log in with single sign-on</button>`}
      <input hidden autocomplete="username" value=${location.host} />
      <label>Access token<input name="token" type="password" autocomplete="current-password" required autofocus /></label>
      <${Failure} text=${error} />
      <button type="submit" class="primary" disabled=${isBusy}>Log in</button>
    </form>
    <p class="muted">An administrator creates a token with this command. You can paste the whole line that it prints.</p>
    <${Command} text="conduct token create NAME --role view" />
  </main>`;
}
