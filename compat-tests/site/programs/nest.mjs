// NestJS's RPC over RabbitMQ. The arguments are `client` or `server`, and a host. The decorators are applied by hand, to need no compiler.
import 'reflect-metadata';
import { createInterface } from 'node:readline';
import { Controller, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { ClientProxyFactory, MessagePattern, Transport } from '@nestjs/microservices';
import { firstValueFrom, timeout } from 'rxjs';

const REPLY_TIMEOUT_MS = 30_000;
const [role, host] = process.argv.slice(2);
const settings = { transport: Transport.RMQ, options: { urls: [`amqp://shop:shop-password@${host}:5672`], queue: 'stock' } };
const report = (event) => console.log(`> ${event.replaceAll('\n', ' ')}`);

if (role === 'server') {
  class Stock {
    count(article) {
      return 3 * article;
    }
  }
  MessagePattern('count')(Stock.prototype, 'count', Object.getOwnPropertyDescriptor(Stock.prototype, 'count'));
  Controller()(Stock);
  class Shop {}
  Module({ controllers: [Stock] })(Shop);
  await (await NestFactory.createMicroservice(Shop, settings)).listen();
  report('ready');
} else {
  const client = ClientProxyFactory.create(settings);
  await client.connect();
  report('ready');
  for await (const job of createInterface({ input: process.stdin })) {
    firstValueFrom(client.send('count', Number(job)).pipe(timeout(REPLY_TIMEOUT_MS))).then(
      (reply) => report(reply === 3 * job ? `done ${job}` : `failed ${job} the reply is ${reply}`),
      (error) => report(`failed ${job} ${error?.message ?? JSON.stringify(error)}`),
    );
  }
}
