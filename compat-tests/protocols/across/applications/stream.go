// RabbitMQ's stream client.
package main

import (
	"strconv"
	"time"

	"github.com/rabbitmq/rabbitmq-stream-go-client/pkg/amqp"
	"github.com/rabbitmq/rabbitmq-stream-go-client/pkg/stream"
)

func reportClose(role string, events stream.ChannelClose) {
	report(role, "closed:", (<-events).Reason)
}

func start() func(string) error {
	options := stream.NewEnvironmentOptions().SetHost("127.0.0.1").SetPort(must(strconv.Atoi(port)))
	environment := must(stream.NewEnvironment(options.SetVHost(vhost).SetUser("guest").SetPassword(password)))
	receive := func(_ stream.ConsumerContext, message *amqp.Message) { report("received", string(message.GetData())) }
	consumer := must(environment.NewConsumer(queue, receive, stream.NewConsumerOptions().SetOffset(stream.OffsetSpecification{}.First())))
	producer := must(environment.NewProducer(queue, stream.NewProducerOptions().SetConfirmationTimeOut(2*time.Minute)))
	go reportClose("consumer", consumer.NotifyClose())
	go reportClose("publisher", producer.NotifyClose())
	confirms := producer.NotifyPublishConfirmation()
	go func() {
		for statuses := range confirms {
			for _, status := range statuses {
				if status.IsConfirmed() {
					report("confirmed", string(status.GetMessage().GetData()[0]))
				} else {
					report("publish failed:", status.GetError())
				}
			}
		}
	}()
	return func(body string) error { return producer.Send(amqp.NewMessage([]byte(body))) }
}
