// pgx DSN STATEMENT: repeats the statement, and connects again after an error.
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
)

func main() {
	for ; ; time.Sleep(100 * time.Millisecond) {
		session, err := pgx.Connect(context.Background(), os.Args[1])
		for ; err == nil; time.Sleep(100 * time.Millisecond) {
			limited, cancel := context.WithTimeout(context.Background(), 5*time.Second)
			_, err = session.Exec(limited, os.Args[2])
			cancel()
		}
		fmt.Println(err)
	}
}
