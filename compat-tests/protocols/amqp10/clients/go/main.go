// Runs the scenario of one Go client. The arguments are the broker's URL, an unused name, and "go-amqp" or "rabbitmq".
package main

import (
	"context"
	"fmt"
	"os"
	"reflect"

	"github.com/Azure/go-amqp"
	rmq "github.com/rabbitmq/rabbitmq-amqp-go-client/pkg/rabbitmqamqp"
)

var ctx = context.Background()

func check(expected, actual any) {
	if !reflect.DeepEqual(expected, actual) {
		panic(fmt.Sprintf("expected %v, but got %v", expected, actual))
	}
}

func must[T any](value T, err error) T {
	check(nil, err)
	return value
}

func goAmqp(url, name string) {
	connection := must(amqp.Dial(ctx, url, nil))
	session := must(connection.NewSession(ctx, nil))
	sender := must(session.NewSender(ctx, name, nil))
	options := amqp.ReceiverOptions{Credit: -1}
	receiver := must(session.NewReceiver(ctx, name, &options))
	sent := amqp.NewMessage(make([]byte, 300_000))
	sent.ApplicationProperties = map[string]any{"size": uint16(7)}
	check(nil, sender.Send(ctx, sent, nil))
	check(nil, receiver.IssueCredit(10))
	check(nil, receiver.ReleaseMessage(ctx, must(receiver.Receive(ctx, nil))))
	again := must(receiver.Receive(ctx, nil))
	check([]any{sent.Data, sent.ApplicationProperties, false}, []any{again.Data, again.ApplicationProperties, again.Header.FirstAcquirer})
	check(nil, receiver.AcceptMessage(ctx, again))
	check(nil, receiver.DrainCredit(ctx, nil))
	check(true, receiver.Prefetched() == nil)
	check(nil, receiver.Close(ctx))
	check(nil, connection.Close())
}

func rabbitMq(url, name string) {
	connection := must(rmq.Dial(ctx, url, nil))
	management := connection.Management()
	check(rmq.Stream, must(management.DeclareQueue(ctx, &rmq.StreamQueueSpecification{Name: name})).Type())
	must(management.DeclareExchange(ctx, &rmq.TopicExchangeSpecification{Name: name}))
	binding := must(management.Bind(ctx, &rmq.ExchangeToQueueBindingSpecification{SourceExchange: name, DestinationQueue: name, BindingKey: "#"}))
	publisher := must(connection.NewPublisher(ctx, &rmq.ExchangeAddress{Exchange: name, Key: "a b"}, nil))
	for number := range 5 {
		message := rmq.NewMessage([]byte(fmt.Sprint(number)))
		message.ApplicationProperties = map[string]any{"n": number}
		check(&rmq.StateAccepted{}, must(publisher.Publish(ctx, message)).Outcome)
	}
	options := rmq.StreamConsumerOptions{Offset: &rmq.OffsetFirst{}, StreamFilterOptions: &rmq.StreamFilterOptions{SQL: "n > 2"}}
	delivery := must(must(connection.NewConsumer(ctx, name, &options)).Receive(ctx))
	check("3", string(delivery.Message().GetData()))
	check(nil, delivery.Accept(ctx))
	check(nil, management.Unbind(ctx, binding))
	check(&rmq.StateReleased{}, must(publisher.Publish(ctx, rmq.NewMessage([]byte("unroutable")))).Outcome)
	check(nil, connection.Close(ctx))
}

func main() {
	map[string]func(string, string){"go-amqp": goAmqp, "rabbitmq": rabbitMq}[os.Args[3]](os.Args[1], os.Args[2])
	fmt.Println("passed")
}
