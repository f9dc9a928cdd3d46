package main

import (
	"context"
	"fmt"
	"io"
	"os"

	"github.com/testcontainers/testcontainers-go/modules/kafka"
)

func main() {
	ctx := context.Background()
	container, err := kafka.Run(ctx, "klamm-kafka:0.4.0")
	check(err)
	brokers, err := container.Brokers(ctx)
	check(err)

	fmt.Println(brokers[0])
	_, err = io.ReadAll(os.Stdin)
	check(err)
	check(container.Terminate(ctx))
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
