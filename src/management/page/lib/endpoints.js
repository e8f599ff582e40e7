// What shovels and federation upstreams share: broker URIs, acknowledgement modes and runtime parameters.
import { path } from './api.js';

/** The options of an `ack-mode` field. @type {[string, string][]} */
export const ACK_MODES = [
  ['on-confirm', 'On confirm: no message is lost'],
  ['on-publish', 'On publish'],
  ['no-ack', 'No ack: fastest, but can lose messages'],
];

export const URI_HINT = 'Use amqp:// for this broker, or amqp://user:password@host/vhost for a remote one (amqps:// for TLS).';

/** Formats URIs without their passwords and query strings, which can hold a private key's password. @param {unknown} uri one or a list */
export const masked = (uri) =>
  [uri]
    .flat()
    .map((entry) => String(entry ?? '').split('?')[0])
    .map((entry) => entry.replace(/^(\w+:\/\/[^:/]*):[^/]*@/, '$1@'))
    .join(' ');

/** Removes the fields that the user left empty, so that the broker's defaults apply. @param {import('./form.js').Values} values */
export const withoutEmpty = (values) => Object.fromEntries(Object.entries(values).filter(([, value]) => value !== ''));

/**
 * Creates a runtime parameter. It fails if the name is taken, because the API would replace the existing parameter.
 * @param {import('./page.js').Page} page
 * @param {string} label what the error message calls the parameter: `Shovel`
 * @param {ParameterRow} parameter
 */
export async function createParameter(page, label, parameter) {
  const { component, vhost, name } = parameter;
  const at = path`parameters/${component}/${vhost}/${name}`;
  const existing = await page.api.get(at).catch((error) => {
    if (error.status !== 404) throw error;
  });
  if (existing) throw new Error(`${label} ${name} already exists in ${vhost}.`);
  await page.api.put(at, parameter);
}
