// The base of the Go applications. `stock_applications.py` describes their arguments, input and output.
// It is built with one other file, whose function `start` subscribes, and returns a function that publishes.
package main

import (
	"bufio"
	"fmt"
	"os"
	"strings"
)

var client, port, vhost, password, queue = os.Args[1], os.Args[2], os.Args[3], os.Args[4], os.Args[5]

func report(words ...any) {
	fmt.Println(">", strings.ReplaceAll(fmt.Sprintln(words...), "\n", " "))
}

func must[T any](value T, err error) T {
	if err != nil {
		report("start failed:", err)
		os.Exit(0)
	}
	return value
}

func main() {
	publish := start()
	report("ready")
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		if err := publish(input.Text()); err != nil {
			report("publish failed:", err)
		}
	}
}
