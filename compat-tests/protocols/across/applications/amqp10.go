// go-amqp, and RabbitMQ's AMQP 1.0 client.
package main

import (
	"context"
	"fmt"
	"net/url"
	"time"

	"github.com/Azure/go-amqp"
	rmq "github.com/rabbitmq/rabbitmq-amqp-go-client/pkg/rabbitmqamqp"
)

var ctx, broker = context.Background(), "amqp://guest:" + password + "@127.0.0.1:" + port

// consume goes on after an error, because a client may recover.
func consume(receive func() error) {
	for previous := ""; ; {
		if err := receive(); err != nil {
			if err.Error() != previous {
				previous = err.Error()
				report("consumer failed:", err)
			}
			time.Sleep(time.Second)
		}
	}
}

func reportOutcome(body string, outcome amqp.DeliveryState) error {
	if _, isAccepted := outcome.(*amqp.StateAccepted); !isAccepted {
		return fmt.Errorf("%T", outcome)
	}
	report("confirmed", body)
	return nil
}

func goAmqp() func(string) error {
	session := must(must(amqp.Dial(ctx, broker, &amqp.ConnOptions{HostName: "vhost:" + vhost})).NewSession(ctx, nil))
	sender, receiver := must(session.NewSender(ctx, "/queues/"+queue, nil)), must(session.NewReceiver(ctx, "/queues/"+queue, nil))
	go consume(func() error {
		message, err := receiver.Receive(ctx, nil)
		if err != nil {
			return err
		}
		report("received", string(message.GetData()))
		return receiver.AcceptMessage(ctx, message)
	})
	return func(body string) error {
		if err := sender.Send(ctx, amqp.NewMessage([]byte(body)), nil); err != nil {
			return err
		}
		report("confirmed", body)
		return nil
	}
}

func rabbitMq() func(string) error {
	connection := must(rmq.Dial(ctx, broker+"/"+url.PathEscape(vhost), nil))
	changes := make(chan *rmq.StateChanged, 10)
	connection.NotifyStatusChange(changes)
	go func() {
		for change := range changes {
			report(fmt.Sprintf("connection %T", change.To))
		}
	}()
	publisher, consumer := must(connection.NewPublisher(ctx, &rmq.QueueAddress{Queue: queue}, nil)), must(connection.NewConsumer(ctx, queue, nil))
	go consume(func() error {
		delivery, err := consumer.Receive(ctx)
		if err != nil {
			return err
		}
		report("received", string(delivery.Message().GetData()))
		return delivery.Accept(ctx)
	})
	return func(body string) error {
		result, err := publisher.Publish(ctx, rmq.NewMessage([]byte(body)))
		if err != nil {
			return err
		}
		return reportOutcome(body, result.Outcome)
	}
}

func start() func(string) error {
	if client == "rabbitmq" {
		return rabbitMq()
	}
	return goAmqp()
}
