// pages/overview.js and the application shell.
import assert from 'node:assert/strict';
import { readFile } from 'node:fs/promises';
import { test } from 'node:test';
import { gzipSync } from 'node:zlib';
import { assertAccessible, api, isLeveret, onCleanup, path, queue, unique, until, url, user, visit } from './harness.mjs';

test('a wrong password shows an error message', async (t) => {
  const refusal = await fetch(new URL('api/whoami', url), { headers: { authorization: `Basic ${btoa('unknown:wrong')}` } });
  if (refusal.headers.has('www-authenticate')) return t.skip('this broker triggers the login prompt of the browser');
  const page = await visit(t, '#/queues', { as: null, expected: ['401'] });
  await page.fill('[name=username]', 'unknown');
  await page.fill('[name=password]', 'wrong');
  await page.getByTestId('submit-login').click();
  await page.getByText('Incorrect username or password.').waitFor();
});

test('the overview shows the statistics from the API', async (t) => {
  await queue(t, 'depth', { messages: 3 });
  const page = await visit(t);
  const ready = page.locator('[data-testid=chart-lengths] [data-series=Ready]');
  const queues = page.getByTestId('total-queues').locator('b');
  await until(async () => {
    const { queue_totals: totals, object_totals: objects } = await api('GET', 'overview');
    const counts = [totals.messages_ready, objects.queues].map((count) => count.toLocaleString('en'));
    return counts.join() === [await ready.textContent(), await queues.textContent()].join();
  }, 'the counts match the API');
  await assertAccessible(page);
});

test('a chart’s cursor can be moved with the keyboard', async (t) => {
  const page = await visit(t);
  // On a busy host, the sample under the cursor could leave the one-minute range between two key presses.
  await page.getByTestId('chart-range').selectOption('600');
  const slider = page.locator('[data-testid=chart-lengths] [role=slider]');
  await page.waitForFunction(() => document.querySelector('[data-testid=chart-lengths] path.line')?.getAttribute('d')?.includes('L'));
  await slider.focus();
  await page.keyboard.press('End');
  const last = await slider.getAttribute('aria-valuetext');
  await page.keyboard.press('ArrowLeft');
  assert.match(last, /Ready \d/);
  assert.notEqual(await slider.getAttribute('aria-valuetext'), last);
  await page.waitForFunction(() => document.querySelectorAll('.chart .cursor').length >= 2, null);
});

test('a queue with messages and no consumers is listed as needing attention', async (t) => {
  const name = await queue(t, 'waiting', { messages: 5 });
  // The queue must not be listed when another virtual host is selected.
  const vhost = unique('vhost');
  await api('PUT', path`vhosts/${vhost}`, {});
  onCleanup(t, () => api('DELETE', path`vhosts/${vhost}`));
  const page = await visit(t);
  const attention = page.getByTestId('attention');
  const fullest = await api('GET', 'queues?page=1&page_size=5&sort=messages&sort_reverse=true');
  if (fullest.items.some((one) => one.name === name)) await attention.getByRole('link', { name }).waitFor();
  await page.getByTestId('vhost').selectOption(vhost);
  await attention.locator('.watch').waitFor({ state: 'detached' });
});

test('a management user does not see the nodes or the definitions export', async (t) => {
  const page = await visit(t, '#/', { as: await user(t, 'management') });
  await page.getByTestId('chart-rates').waitFor();
  assert.equal(await page.getByTestId('section-nodes').count(), 0);
  assert.equal(await page.getByTestId('section-export').count(), 0);
});

test('definitions can be exported and imported again', async (t) => {
  const name = await queue(t, 'exported');
  const page = await visit(t);
  await page.getByTestId('section-export').locator('summary').click();
  const download = page.waitForEvent('download');
  await page.getByTestId('submit-export').click();
  const file = await (await download).path();
  const definitions = JSON.parse(await readFile(file, 'utf8'));
  assert.ok(definitions.queues.some((one) => one.name === name));
  const again = JSON.stringify({ queues: definitions.queues.filter((one) => one.name === name) });
  await api('DELETE', path`queues/${'/'}/${name}`);
  await page.getByTestId('section-import').locator('summary').click();
  await page.getByTestId('field-file').setInputFiles({ name: 'some.json', mimeType: 'application/json', buffer: Buffer.from(again) });
  await page.getByTestId('submit-import').click();
  await page.getByTestId('dialog').getByText('1 queue').waitFor();
  await page.getByTestId('confirm').click();
  await until(() => api('GET', path`queues/${'/'}/${name}`));
});

test('keyboard shortcuts navigate, focus the search and show help', async (t) => {
  await queue(t);
  const page = await visit(t);
  await page.keyboard.press('?');
  await page.getByTestId('dialog').getByText('Search the list').waitFor();
  await page.keyboard.press('Escape');
  await page.getByTestId('dialog').waitFor({ state: 'detached' });
  // Dispatch both keys at once, so that a busy host cannot delay the second.
  await page.evaluate(() => {
    for (const key of ['g', 'q']) document.body.dispatchEvent(new KeyboardEvent('keydown', { key, bubbles: true }));
  });
  await page.getByTestId('search-queues').waitFor();
  await page.keyboard.press('/');
  assert.ok(await page.getByTestId('search-queues').evaluate((input) => input === document.activeElement));
});

test('the login and the theme survive a reload', async (t) => {
  const page = await visit(t);
  await page.getByTestId('theme').selectOption('dark');
  await page.reload();
  await page.locator('.page h1').waitFor();
  assert.equal(await page.evaluate(() => getComputedStyle(document.documentElement).colorScheme), 'dark');
  await page.getByTestId('logout').click();
  await page.getByTestId('form-login').waitFor();
});

test('an unreachable broker is reported, and the last data stays visible', async (t) => {
  const page = await visit(t, '#/', { refresh: 5, expected: ['ERR_FAILED'] });
  await page.route('**/api/**', (route) => route.abort());
  await page.getByTestId('notice').getByText('Cannot reach the broker.').waitFor();
  assert.ok(await page.getByTestId('chart-lengths').isVisible());
  const pending = page.waitForRequest('**/api/overview*');
  await page.getByTestId('retry').click();
  await pending;
  await page.unroute('**/api/**');
  // Wait for the automatic retry, because the button might disappear before a click.
  await page.getByTestId('retry').waitFor({ state: 'detached' });
});

test('the UI is small, and its Content-Security-Policy blocks external resources', async (t) => {
  const page = await visit(t);
  const begun = performance.now();
  await page.reload();
  await page.locator('.page h1').waitFor();
  t.diagnostic(`first content within ${Math.round(performance.now() - begun)} ms`);
  const policy = (await fetch(url)).headers.get('content-security-policy');
  assert.match(policy, /default-src 'none'/);
  assert.doesNotMatch(policy, /unsafe/);
  const parts = await page.evaluate(() => performance.getEntriesByType('resource').map((entry) => entry.name));
  const own = [url, ...parts.filter((name) => !name.includes('/api/'))];
  const sizes = await Promise.all(own.map(async (name) => gzipSync(Buffer.from(await (await fetch(name)).arrayBuffer())).length));
  const size = sizes.reduce((sum, one) => sum + one);
  t.diagnostic(`${own.length} files, ${size} bytes compressed`);
  assert.ok(size < 300_000);
});

test('nothing overflows on a narrow screen', async (t) => {
  const page = await visit(t, '#/', { viewport: { width: 390, height: 844 } });
  await page.getByTestId('chart-rates').waitFor();
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= 390));
  await page.getByRole('button', { name: 'Menu' }).click();
  await page.getByRole('link', { name: 'Queues and Streams' }).click();
  await page.getByRole('heading', { name: 'Queues and Streams' }).waitFor();
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= 390));
});

test('a link opened in another tab needs no login', async (t) => {
  const page = await visit(t);
  const other = await page.context().newPage();
  await other.goto(`${url}#/queues`);
  await other.getByRole('heading', { name: 'Queues and Streams' }).waitFor();
});

test('health check findings are shown first and link to their subject', async (t) => {
  if (!(await isLeveret())) return t.skip('needs Leveret');
  await queue(t, 'dead', { messages: 1 });
  const page = await visit(t, '#/', { as: null });
  const finding = {
    severity: 'critical',
    kind: 'queue',
    subject: "queue 'a/b' in vhost '/'",
    problem: 'it has only grown',
    action: 'Add consumers',
  };
  // Mock a broker that reports this problem.
  await page.route('**/api/leveret/doctor', (route) => route.fulfill({ json: { status: 'critical', findings: [finding] } }));
  await page.route('**/api/leveret/queues/**', (route) =>
    route.fulfill({ json: { items: [{ properties: { headers: { 'x-death': [] } } }], next: null } }),
  );
  await page.fill('[name=username]', process.env.PAGE_USER ?? 'guest');
  await page.fill('[name=password]', process.env.PAGE_PASSWORD ?? 'guest');
  await page.getByTestId('submit-login').click();
  const shown = page.getByTestId('finding');
  await shown.getByText('Add consumers').waitFor();
  await page.getByTestId('attention').getByText('dead letters').first().waitFor();
  assert.equal(await shown.getByRole('link').getAttribute('href'), '#/queues/%2F/a%2Fb');
});

test('logging out applies to every tab', async (t) => {
  const page = await visit(t);
  const other = await page.context().newPage();
  await other.goto(url);
  await other.getByTestId('logout').click();
  await page.getByTestId('form-login').waitFor();
});

test('two samples with the same timestamp do not produce an infinite rate', async (t) => {
  const page = await visit(t, '#/queues');
  await page.route('**/api/overview?*', async (route) => {
    const answer = await (await route.fetch()).json();
    const samples = [5, 3, 3].map((sample, at) => ({ sample, timestamp: Date.now() - (at === 0 ? 0 : 5000) }));
    answer.message_stats = { publish: 5, publish_details: { rate: 0.4, samples } };
    await route.fulfill({ json: answer });
  });
  await page.evaluate(() => (location.hash = '#/'));
  await page.getByTestId('chart-rates').getByText('Publish', { exact: true }).waitFor();
  await page.getByRole('heading', { name: 'Overview' }).waitFor();
});

test('a growing queue needs attention, and a short queue or a growing stream does not', async (t) => {
  const page = await visit(t, '#/exchanges');
  const growing = { vhost: '/', state: 'running', messages: 900, messages_ready: 900, consumers: 1, messages_details: { rate: 50 } };
  const all = ['stream', 'quorum'].map((type) => ({ ...growing, type, name: `growing ${type}` }));
  all.push({ ...growing, type: 'quorum', name: 'growing briefly', messages: 8, messages_ready: 8 });
  await page.route('**/api/queues?*', (route) =>
    route.fulfill({ json: { items: route.request().url().includes('filter=state') ? [] : all } }),
  );
  await page.evaluate(() => (location.hash = '#/'));
  await page.getByTestId('attention').getByRole('link', { name: 'growing quorum' }).waitFor();
  assert.equal(await page.getByRole('link', { name: /growing (stream|briefly)/ }).count(), 0);
});

test('on a phone the queue list shows its counts, and long names do not overflow', async (t) => {
  const name = await queue(t, 'a_long_name_without_any_place_to_break_it'.repeat(2), { messages: 3 });
  const page = await visit(t, '#/queues', { viewport: { width: 390, height: 844 } });
  await page.getByTestId('search-queues').fill(name);
  await page.getByTestId('count-queues').getByText(/^1 /).waitFor();
  const total = page.getByRole('row').filter({ hasText: name }).locator('[data-cell=messages]').getByText('3', { exact: true });
  await total.waitFor();
  const { x, width } = await total.boundingBox();
  assert.ok(x + width <= 390, `the total ends at ${x + width}`);
  await page.getByRole('link', { name }).click();
  await page.getByRole('heading', { name }).waitFor();
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= 390));
});

test('a user without the monitoring tag sees no claim about alarms, and sees an outage as one entry', async (t) => {
  if (!(await isLeveret())) return t.skip('this broker cannot list queues by state');
  const page = await visit(t, '#/', { as: await user(t, 'management'), refresh: 1 });
  let items = [];
  await page.route(/\/api\/queues\?/, (route) => route.fulfill({ json: { items } }));
  await page
    .getByTestId('attention')
    .getByText(/OK No growing queues/)
    .waitFor();
  items = ['first', 'second'].map((name) => ({ vhost: '/', name, state: 'minority', messages_ready: 1, consumers: 0 }));
  for (const { name } of items) await page.getByTestId('outage').getByRole('link', { name }).waitFor();
  assert.equal(await page.getByTestId('attention').count(), 0);
});
