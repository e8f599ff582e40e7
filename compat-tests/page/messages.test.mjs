// pages/messages.js
import assert from 'node:assert/strict';
import { readFile } from 'node:fs/promises';
import { test } from 'node:test';
import { gunzipSync, gzipSync } from 'node:zlib';
import { assertAccessible, api, isLeveret, path, publish, queue, waitForToast, until, user, visit } from './harness.mjs';

const skip = (await isLeveret()) ? false : 'only Leveret can browse messages';
const at = (name) => path`queues/${'/'}/${name}`;
const address = (name, query = '') => `#/${at(name)}/messages${query}`;
const peek = (name, query = '') => api('GET', `leveret/${at(name)}/messages${query}`);
const rows = (page) => page.getByTestId('table-messages').locator('tbody tr');
const waitForRows = (page, count) =>
  page.waitForFunction((want) => document.querySelectorAll('[data-testid=table-messages] tbody tr').length === want, count);

/** Publishes bytes. */
const send = (name, bytes, properties = {}) =>
  api('POST', path`exchanges/${'/'}/amq.default/publish`, {
    routing_key: name,
    payload: bytes.toString('base64'),
    payload_encoding: 'base64',
    properties,
  });

test('messages can be browsed, filtered and paged without being consumed or counted as delivered', { skip }, async (t) => {
  const name = await queue(t, 'look');
  const all = Array.from({ length: 60 }, (_, at) => at + 1);
  await Promise.all(
    all.map((one) => publish(name, JSON.stringify({ one }), { message_id: `m${one}`, headers: { tenant: one % 2 ? 'odd' : 'even' } })),
  );
  const page = await visit(t, `#/${at(name)}`);
  await page.getByTestId('queue-parts').getByRole('link', { name: 'Messages' }).click();
  await waitForRows(page, 50);
  await page.getByTestId('next').click();
  await waitForRows(page, 10);
  await page.getByText('‹ Previous').click();
  await waitForRows(page, 50);
  await page
    .getByTestId('field-header')
    .or(page.getByLabel('Header', { exact: true }))
    .first()
    .fill('tenant=odd');
  await page.getByTestId('submit-look').click();
  await waitForRows(page, 30);
  // The filter is part of the URL, so it survives a reload.
  await page.reload();
  await waitForRows(page, 30);
  await assertAccessible(page);
  await page.getByTestId('columns-messages').click();
  await page.getByTestId('dialog').getByLabel('tenant').check();
  await page.getByRole('button', { name: 'Done' }).click();
  await page.locator('th[data-column="header tenant"]').waitFor();
  assert.ok((await peek(name)).items.every((item) => item.acquired_count === 0 && !item.redelivered));
});

test('times use the browser’s time zone, and an invalid time shows an error', { skip }, async (t) => {
  const begun = Date.now();
  const name = await queue(t, 'time', { messages: 2 });
  const page = await visit(t, address(name), { expected: ['400'], timezoneId: 'Asia/Tokyo' });
  await waitForRows(page, 2);
  const local = new Date(begun + 9 * 3_600_000 - 60_000).toISOString().slice(0, 16).replace('T', ' ');
  await page.getByTestId('field-until').fill(local);
  await page.getByTestId('submit-look').click();
  await page.getByText('No messages match the filter.').waitFor();
  assert.equal(await page.getByTestId('field-until').inputValue(), local);
  await page.getByTestId('field-until').fill('');
  await page.getByTestId('field-since').fill(local);
  await page.getByTestId('submit-look').click();
  await waitForRows(page, 2);
  await page.getByTestId('field-since').fill('yesterday');
  await page.getByTestId('submit-look').click();
  await page.getByTestId('notice').getByText('yesterday').waitFor();
});

test('a body can be shown as JSON, text, hex or base64, decompressed, and downloaded', { skip }, async (t) => {
  const name = await queue(t, 'bodies');
  const json = '{"id":12345678901234567890,"name":"<b>Ada</b>"}';
  await publish(name, json, { content_type: 'application/json' });
  await send(name, gzipSync(json), { content_encoding: 'gzip' });
  await send(name, Buffer.from([0, 255, 65]));
  // This body is longer than the list loads, and is truncated inside a multi-byte character.
  await publish(name, `x${'é'.repeat(20_000)} the end`);
  const page = await visit(t, address(name));
  await waitForRows(page, 4);
  await page.getByTestId('show-message').first().click();
  const dialog = page.getByTestId('dialog');
  const body = dialog.locator('pre');
  await body.getByText('"id": 12345678901234567890,\n  "name": "<b>Ada</b>"').waitFor();
  await dialog.getByRole('button', { name: 'Hex' }).click();
  await body.getByText('000000  7b 22 69 64').waitFor();
  await dialog.getByRole('button', { name: 'Base64' }).click();
  await body.getByText(Buffer.from(json).toString('base64')).waitFor();
  await dialog.getByRole('button', { name: 'JSON' }).click();
  await dialog.getByTestId('step1').click();
  await dialog.getByText('2 of 4').waitFor();
  await body.getByText('"id": 12345678901234567890').waitFor();
  await dialog.getByLabel('Decompress gzip').uncheck();
  await body.getByText('000000  1f 8b').waitFor();
  await dialog.getByTestId('step1').click();
  await dialog.getByText('3 of 4').waitFor();
  await body.getByText('00 ff 41').waitFor();
  const download = page.waitForEvent('download');
  await dialog.getByTestId('download').click();
  assert.deepEqual([...(await readFile(await (await download).path()))], [0, 255, 65]);
  await dialog.getByTestId('step1').click();
  await body.getByText('the end').waitFor();
  for (const at_ of [3, 2]) {
    await page.keyboard.press('ArrowLeft');
    await dialog.getByText(`${at_} of 4`).waitFor();
  }
});

test('a message can be copied as a curl command', { skip }, async (t) => {
  const name = await queue(t, 'command');
  await publish(name, `it's "quoted" $HOME`, { message_id: 'm1', headers: { tenant: 't1' } });
  const page = await visit(t, address(name), { permissions: ['clipboard-read', 'clipboard-write'] });
  await page.getByTestId('show-message').click();
  await page.getByTestId('copy-command').click();
  await waitForToast(page, '');
  const text = await page.evaluate(() => navigator.clipboard.readText());
  assert.match(text, /^curl -u 'guest' .*\/api\/exchanges\/%2F\/amq.default\/publish' <<'MESSAGE'\n/);
  const body = JSON.parse(text.split('\n')[1]);
  assert.equal(body.payload, `it's "quoted" $HOME`);
  assert.deepEqual(body.properties.headers, { tenant: 't1' });
});

test('an edited message is republished with its original compression', { skip }, async (t) => {
  const [name, other] = [await queue(t, 'edit'), await queue(t, 'other')];
  await send(name, gzipSync('{"count":1}'), { content_encoding: 'gzip', message_id: 'm1', headers: { tries: 1, 'x-death': [] } });
  const page = await visit(t, address(name));
  await page.getByTestId('show-message').click();
  await page.getByTestId('edit').click();
  const form = page.getByTestId('form-publish');
  assert.equal(await form.getByTestId('field-payload').inputValue(), '{"count":1}');
  await form.getByTestId('field-payload').fill('{"count":2}');
  await form.getByTestId('field-target').selectOption({ label: 'Another exchange…' });
  await form.getByTestId('field-routing_key').fill(other);
  await form.getByTestId('submit-publish').click();
  await until(async () => (await peek(other)).items.length === 1);
  const [sent] = (await peek(other)).items;
  assert.equal(gunzipSync(Buffer.from(sent.payload, 'base64')).toString(), '{"count":2}');
  assert.deepEqual(sent.properties.headers, { tries: 1 });
  assert.equal(sent.properties.message_id, 'm1');
  assert.equal((await peek(name)).items.length, 1);
});

test('selected messages and all matches are copied to another queue in order', { skip }, async (t) => {
  const [name, other] = [await queue(t, 'from', { messages: 3 }), await queue(t, 'to')];
  const page = await visit(t, address(name), { expected: ['404'] });
  await waitForRows(page, 3);
  await rows(page).nth(1).getByRole('checkbox').check();
  await page.getByRole('button', { name: 'Copy…' }).click();
  await page.getByTestId('field-to').fill(`${other}x`);
  await page.getByTestId('submit-copy').click();
  await page.getByTestId('form-error').getByText('does not exist in virtual host').waitFor();
  await page.getByTestId('field-to').fill(other);
  await page.getByTestId('submit-copy').click();
  await until(async () => (await peek(other)).items.length === 1);
  assert.equal((await peek(other)).items[0].payload, '{"at":2}');
  await page.getByTestId('copy-all').click();
  await page.getByTestId('dialog').getByRole('heading', { name: 'Copy 3 messages' }).waitFor();
  await page.getByTestId('field-to').fill(other);
  await page.getByTestId('submit-copy').click();
  await until(async () => (await peek(other)).items.length === 4);
  assert.deepEqual(
    (await peek(other)).items.map((item) => item.payload),
    ['{"at":2}', '{"at":1}', '{"at":2}', '{"at":3}'],
  );
  assert.equal((await peek(name)).items.length, 3);
});

/** Whether the broker can remove individual messages. */
async function canRemoveMessages(name) {
  const { items } = await peek(name, '?count=1');
  return items[0].set !== undefined;
}
const actionButton = (page, label) => page.getByTestId('action-messages').filter({ hasText: label });
const waitForAction = (page) => actionButton(page, 'Copy').waitFor({ state: 'detached' });

test('selected messages are deleted, moved and redriven, and the others keep their order', { skip }, async (t) => {
  const [name, other] = [await queue(t, 'chosen', { messages: 5 }), await queue(t, 'other')];
  if (!(await canRemoveMessages(name))) return t.skip('this broker cannot remove individual messages');
  const payloads = async (of) => (await peek(of)).items.map((item) => JSON.parse(item.payload).at);
  const page = await visit(t, address(name));
  await waitForRows(page, 5);
  await rows(page).nth(1).getByRole('checkbox').check();
  await actionButton(page, 'Delete').click();
  await page.getByTestId('confirm').getByText('Delete 1 message').click();
  await waitForAction(page);
  await waitForRows(page, 4);
  assert.deepEqual(await payloads(name), [1, 3, 4, 5]);
  for (const at_ of [1, 3]) await rows(page).nth(at_).getByRole('checkbox').check();
  await actionButton(page, 'Move').click();
  await page.getByTestId('field-to').fill(other);
  await page.getByTestId('submit-move-chosen').click();
  await waitForAction(page);
  await waitForRows(page, 2);
  assert.deepEqual(await payloads(name), [1, 4]);
  assert.deepEqual(await payloads(other), [3, 5]);
  const source = await queue(t, 'home', { messages: 1, arguments: { 'x-dead-letter-exchange': '', 'x-dead-letter-routing-key': name } });
  await api('POST', `${at(source)}/get`, { count: 1, ackmode: 'reject_requeue_false', encoding: 'auto' });
  await until(async () => (await peek(name)).items.length === 3);
  await page.getByTestId('submit-look').click();
  await waitForRows(page, 3);
  await page.getByLabel('Select all messages').check();
  await actionButton(page, 'Redrive').click();
  await page.getByTestId('dialog').getByText('2 messages without a source queue will stay here.').waitFor();
  await page.getByTestId('confirm').click();
  await waitForRows(page, 2);
  assert.deepEqual(await payloads(source), [1]);
});

test('an edited message can replace the original', { skip }, async (t) => {
  const name = await queue(t, 'replaced', { messages: 2 });
  if (!(await canRemoveMessages(name))) return t.skip('this broker cannot remove individual messages');
  const page = await visit(t, address(name));
  await page.getByTestId('show-message').first().click();
  await page.getByTestId('edit').click();
  const form = page.getByTestId('form-publish');
  await form.getByTestId('field-payload').fill('better');
  await form.getByTestId('field-old').selectOption('goes');
  await form.getByTestId('submit-publish').click();
  await until(async () => (await peek(name)).items.map((item) => item.payload).join() === '{"at":2},better');
});

test('all matching messages are moved, and the others stay', { skip }, async (t) => {
  const [name, other] = [await queue(t, 'moved from'), await queue(t, 'moved to')];
  for (let one = 1; one <= 6; one += 1) await publish(name, String(one), { headers: { tenant: one % 2 ? 'odd' : 'even' } });
  const page = await visit(t, address(name, '?header=tenant%3Dodd'));
  await waitForRows(page, 3);
  await page.getByTestId('move-all').click();
  await page.getByTestId('dialog').getByText('3 messages').waitFor();
  await page.getByTestId('field-to').fill(other);
  await page.getByTestId('submit-move').click();
  await until(async () => (await peek(other)).items.length === 3 && (await peek(name)).items.length === 3);
  assert.deepEqual(
    (await peek(other)).items.map((item) => item.payload),
    ['1', '3', '5'],
  );
  await page.getByText('No messages match the filter.').waitFor();
  const managed = await visit(t, address(name), { as: await user(t, 'management') });
  await managed.getByTestId('copy-all').waitFor();
  assert.equal(await managed.getByTestId('move-all').count(), 0);
});

test('delayed messages show when they become visible, and a user without read permission sees an error', { skip }, async (t) => {
  const name = await queue(t, 'delayed');
  await publish(name, 'later', { headers: { 'x-delay': 3_600_000 } });
  const page = await visit(t, address(name));
  await page.getByText('No ready messages.').waitFor();
  await page.getByTestId('state-delayed').click();
  await waitForRows(page, 1);
  await page.locator('th[data-column=visible_at]').waitFor();
  const other = await user(t, 'management');
  await api('PUT', path`permissions/${'/'}/${other.name}`, { configure: '', write: '', read: '' });
  const refused = await visit(t, address(name), { as: other, expected: ['401'] });
  await refused.getByTestId('notice').getByText('refused').waitFor();
});

test('a long consumed message is loaded in full, and streams can be browsed', { skip }, async (t) => {
  const name = await queue(t, 'kept', { arguments: { 'x-rewind': 3_600_000 } });
  await publish(name, `${'x'.repeat(20_000)} the end`);
  await api('POST', `${at(name)}/get`, { count: 1, ackmode: 'ack_requeue_false', encoding: 'auto' });
  const page = await visit(t, address(name, '?state=consumed'));
  await page.getByTestId('show-message').click();
  await page.getByTestId('payload').getByText('the end').waitFor();
  const stream = await queue(t, 'stream', { messages: 2, arguments: { 'x-queue-type': 'stream' } });
  await page.evaluate((to) => (location.hash = to), address(stream));
  await page.getByRole('heading', { name: stream }).waitFor();
  await waitForRows(page, 2);
  assert.equal(await page.getByTestId('queue-parts').getByRole('link', { name: 'Rewind' }).count(), 0);
});

test('queue tabs are hidden on RabbitMQ', { skip }, async (t) => {
  const name = await queue(t);
  const page = await visit(t);
  await page.route('**/api/overview*', async (route) => {
    const response = await route.fetch();
    const json = { ...(await response.json()), product_name: 'RabbitMQ', erlang_full_version: 'Erlang/OTP 27' };
    await route.fulfill({ response, json });
  });
  await page.reload();
  await page.evaluate((to) => (location.hash = to), `#/${at(name)}`);
  await page.getByTestId('section-queue-get').waitFor();
  assert.equal(await page.getByTestId('queue-parts').count(), 0);
  await page.evaluate((to) => (location.hash = to), address(name));
  await page.getByText('cannot browse messages').waitFor();
});

test('a long message that was consumed after listing is shown truncated and cannot be downloaded', { skip }, async (t) => {
  const name = await queue(t, 'gone');
  await publish(name, `the beginning ${'x'.repeat(20_000)}`);
  const page = await visit(t, address(name));
  await waitForRows(page, 1);
  await api('POST', `${at(name)}/get`, { count: 1, ackmode: 'ack_requeue_false', encoding: 'auto' });
  await page.getByTestId('show-message').click();
  await page.getByText('was consumed or dropped').waitFor();
  await page.getByTestId('payload').getByText('the beginning').waitFor();
  assert.equal(await page.getByTestId('download').count(), 0);
});

test('an AMQP 1.0 string body is shown as text', { skip }, async (t) => {
  const name = await queue(t, 'strings');
  const value = (head, text) => Buffer.from([0x00, 0x53, 0x77, ...head, ...Buffer.from(text)]);
  await publish(name, value([0xa1, 7], 'grüße'), { type: 'amqp-1.0' });
  await publish(name, value([0xb1, 0, 0, 4, 0], 'long'.repeat(256)), { type: 'amqp-1.0' });
  await publish(name, value([0xa1, 5], 'other'));
  const page = await visit(t, address(name));
  await rows(page)
    .getByText(/^longlong/)
    .waitFor();
  await rows(page).getByText('(binary)').waitFor();
  await rows(page).filter({ hasText: 'grüße' }).getByRole('button').first().click();
  await page.getByTestId('payload').getByText('grüße', { exact: true }).waitFor();
  await page.getByLabel('Decode AMQP 1.0 string').uncheck();
  await page.getByTestId('payload').getByText('00 53 77 a1 07').waitFor();
});
