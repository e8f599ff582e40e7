// pages/channels.js
import { test } from 'node:test';
import { assertAccessible, api, client, path, publish, queue, unique, until, visit } from './harness.mjs';

test('a channel is listed with its mode, and its page shows its consumers', async (t) => {
  const name = await queue(t, 'consumed');
  await publish(name, 'x');
  const connection = await client(t, unique('client'));
  const channel = await connection.createConfirmChannel();
  await channel.prefetch(7);
  await new Promise((resolve) => channel.consume(name, resolve, { consumerTag: 'reader' }));
  let row;
  await until(async () => {
    const { consumer_details: consumers = [] } = await api('GET', path`queues/${'/'}/${name}`);
    row = consumers[0]?.channel_details?.name && (await api('GET', path`channels/${consumers[0].channel_details.name}`));
    return row?.messages_unacknowledged === 1 && row.consumer_details?.length === 1;
  }, 'a channel that holds a message');
  const page = await visit(t, '#/channels');
  await page.getByTestId('search-channels').fill(row.name);
  const line = page.getByTestId('table-channels').getByRole('row').filter({ hasText: row.name });
  await line.getByText('C', { exact: true }).waitFor();
  await line
    .getByRole('cell', { name: row.prefetch_count ? '7' : '1', exact: true })
    .first()
    .waitFor();
  await assertAccessible(page);
  await line.getByRole('link').click();
  await page.getByRole('heading', { name: 'Channel 1' }).waitFor();
  await page.getByTestId('chart-rates').waitFor();
  await page.getByTestId('section-channel-consumers').getByText('reader').waitFor();
  await assertAccessible(page);
  await page.getByRole('link', { name, exact: true }).click();
  await page.getByRole('heading', { name }).waitFor();
});
