<?php
// Moves each job from `php.jobs` to `php.done`. php-amqp has no recovery, so the loop tries the next node. The arguments are the nodes' ports.

function open_channel(int $port): AMQPChannel
{
    $connection = new AMQPConnection(['host' => '127.0.0.1', 'port' => $port, 'connect_timeout' => 10, 'rpc_timeout' => 30]);
    $connection->connect();
    return new AMQPChannel($connection);
}

function relay(int $port): void
{
    // The extension cannot wait for a confirm on a connection that receives deliveries.
    [$input, $output] = [open_channel($port), open_channel($port)];
    $output->confirmSelect();
    $output->setConfirmCallback(fn () => false, fn () => throw new AMQPException('the result was refused'));
    $exchange = new AMQPExchange($output);
    $input->setPrefetchCount(5);
    $jobs = new AMQPQueue($input);
    $jobs->setName('php.jobs');
    try {
        $jobs->consume(function (AMQPEnvelope $job) use ($exchange, $output, $jobs) {
            $exchange->publish($job->getBody(), 'php.done', AMQP_NOPARAM, ['delivery_mode' => 2]);
            $output->waitForConfirm(30);
            $jobs->ack($job->getDeliveryTag());
        });
    } finally {
        $input->getConnection()->disconnect();
    }
}

foreach (new InfiniteIterator(new ArrayIterator(array_slice($argv, 1))) as $port) {
    try {
        relay((int) $port);
    } catch (AMQPException $error) {
        fwrite(STDERR, $error->getMessage() . "\n");
        sleep(1);
    }
}
