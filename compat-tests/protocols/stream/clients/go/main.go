// The Go stream client with every codec, deduplication, filtering, offset tracking, and a super stream with a single active consumer.
//
// Arguments: the port, and a name for the streams.
package main

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/rabbitmq/rabbitmq-stream-go-client/pkg/amqp"
	"github.com/rabbitmq/rabbitmq-stream-go-client/pkg/message"
	"github.com/rabbitmq/rabbitmq-stream-go-client/pkg/stream"
)

const count = 100

var first = stream.OffsetSpecification{}.First()

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func numbers(from, to, step int) (all []int) {
	for number := from; number < to; number += step {
		all = append(all, number)
	}
	return all
}

func numbered(number int) message.StreamMessage {
	one := amqp.NewMessage([]byte(strconv.Itoa(number)))
	one.ApplicationProperties = map[string]any{"parity": strconv.Itoa(number % 2)}
	one.SetPublishingId(int64(number))
	return one
}

func publish(environment *stream.Environment, name string, options *stream.ProducerOptions, all []int) {
	producer := must(environment.NewProducer(name, options.SetConfirmationTimeOut(2*time.Minute)))
	confirms := producer.NotifyPublishConfirmation()
	go func() {
		for _, number := range all {
			check(producer.Send(numbered(number)))
		}
	}()
	for confirmed := 0; confirmed < len(all); {
		for _, status := range <-confirms {
			check(status.GetError())
			confirmed++
		}
	}
	check(producer.Close())
}

// collector returns a handler, and a function that waits for that many messages.
func collector() (stream.MessagesHandler, func(int) []int) {
	arrived := make(chan int, 100*count)
	handler := func(_ stream.ConsumerContext, one *amqp.Message) {
		arrived <- must(strconv.Atoi(string(one.GetData())))
	}
	return handler, func(length int) (all []int) {
		for range length {
			all = append(all, <-arrived)
		}
		return all
	}
}

func expect(found, expected []int) {
	if !slices.Equal(found, expected) {
		panic(fmt.Sprint(found, " is not ", expected))
	}
}

func codecsAndOffsets(environment *stream.Environment, name string) {
	check(environment.DeclareStream(name, nil))
	codec := stream.Compression{}
	for index, compression := range []stream.Compression{codec.None(), codec.Gzip(), codec.Snappy(), codec.Lz4(), codec.Zstd()} {
		options := stream.NewProducerOptions().SetSubEntrySize(10).SetCompression(compression)
		publish(environment, name, options, numbers(index*count, (index+1)*count, 1))
	}
	handler, take := collector()
	options := stream.NewConsumerOptions().SetConsumerName("reader").SetOffset(first).SetCRCCheck(true)
	consumer := must(environment.NewConsumer(name, handler, options))
	expect(take(5*count), numbers(0, 5*count, 1))
	check(consumer.StoreCustomOffset(42))
	expect([]int{int(must(consumer.QueryOffset()))}, []int{42})
}

func deduplicationAndFiltering(environment *stream.Environment, name string) {
	check(environment.DeclareStream(name, nil))
	parity := stream.NewProducerFilter(func(one message.StreamMessage) string { return one.GetApplicationProperties()["parity"].(string) })
	for _, end := range []int{count, 2 * count} {
		publish(environment, name, stream.NewProducerOptions().SetProducerName("writer").SetFilter(parity), numbers(1, end, 1))
	}
	expect([]int{int(must(environment.QuerySequence("writer", name)))}, []int{2*count - 1})
	handler, take := collector()
	odd := stream.NewConsumerFilter([]string{"1"}, false, func(one *amqp.Message) bool { return one.ApplicationProperties["parity"] == "1" })
	must(environment.NewConsumer(name, handler, stream.NewConsumerOptions().SetOffset(first).SetFilter(odd)))
	expect(take(count), numbers(1, 2*count, 2))
}

func superStream(environment *stream.Environment, name string) {
	check(environment.DeclareSuperStream(name, stream.NewPartitionsOptions(3)))
	routing := stream.NewHashRoutingStrategy(func(one message.StreamMessage) string { return string(one.GetData()[0]) })
	producer := must(environment.NewSuperStreamProducer(name, stream.NewSuperStreamProducerOptions(routing)))
	for number := range count {
		check(producer.Send(numbered(number)))
	}
	handler, take := collector()
	single := stream.NewSingleActiveConsumer(func(string, bool) stream.OffsetSpecification { return first })
	options := stream.NewSuperStreamConsumerOptions().SetConsumerName("group").SetOffset(first).SetSingleActiveConsumer(single)
	must(environment.NewSuperStreamConsumer(name, handler, options))
	expect(slices.Sorted(slices.Values(take(count))), numbers(0, count, 1))
}

func main() {
	options := stream.NewEnvironmentOptions().SetHost("127.0.0.1").SetPort(must(strconv.Atoi(os.Args[1])))
	environment := must(stream.NewEnvironment(options.SetRPCTimeout(2 * time.Minute)))
	codecsAndOffsets(environment, os.Args[2]+"-codecs")
	deduplicationAndFiltering(environment, os.Args[2]+"-filtered")
	superStream(environment, os.Args[2])
	check(environment.Close())
	fmt.Println("passed")
}
