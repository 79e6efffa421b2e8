/// Implements gRPC methods that a fake service must have but no test calls. They return `unimplemented`.
#[macro_export]
macro_rules! unimplemented_methods {
    ($($method:ident: $request:ident => $response:ident;)*) => {
        $(fn $method<'life0, 'async_trait>(
            &'life0 self,
            _: tonic::Request<ratoon_api::v1::$request>,
        ) -> std::pin::Pin<Box<dyn Future<
            Output = Result<tonic::Response<ratoon_api::v1::$response>, tonic::Status>,
        > + Send + 'async_trait>>
        where
            'life0: 'async_trait,
            Self: 'async_trait,
        {
            Box::pin(async { Err(tonic::Status::unimplemented("not part of this fake")) })
        })*
    };
}
